//! Names that are added while requests are in flight.

use keyspace::effect::Message;
use keyspace::redis::names;
use sagedb_protocol::selection::NameHash;

use super::*;
use crate::store::history::ChangeHistory;

/// The time that a request or a reply takes.
const LATENCY: Duration = Duration::from_millis(5);

/// One group behind a slow network.
#[derive(Clone)]
struct Distant(Arc<Mutex<ChangeHistory>>);

impl ChangeSource for Distant {
    fn read(&self, _: GroupId, request: WatchRequest, _: Deadline) -> ChangesFuture<'_> {
        Box::pin(async move {
            sleep(LATENCY).await;
            let batch = self.0.lock().read(&request.selection, request.from, usize::MAX);
            sleep(LATENCY).await;
            Ok(batch.expect("nothing is dropped"))
        })
    }

    fn name(&self, _: GroupId) -> Arc<str> {
        "g0".into()
    }

    fn epoch(&self) -> Epoch {
        1
    }

    fn groups(&self) -> Option<Vec<WatchedGroup>> {
        Groups::new(1).groups()
    }
}

impl Distant {
    fn start() -> (Self, Arc<Hub>) {
        let group = Self(Arc::new(Mutex::new(ChangeHistory::new(usize::MAX, 0))));
        (group.clone(), Hub::new(group, None, CancellationToken::new()))
    }

    fn record(&self, event: HistoryEvent) {
        let mut history = self.0.lock();
        let index = history.next_index();
        history.record(index, [event]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_of_new_channels_neither_loses_nor_delays_messages() {
    let (group, hub) = Distant::start();
    let channels = Arc::new(Channels::default());
    let (sender, mut received) = tokio::sync::mpsc::channel(600);
    let sink = Box::new(move |change: Change| drop(sender.try_send(change.channel().cloned())));
    let feed = MessageFeed::start(&hub, Arc::clone(&channels), sink, Deadline::after(WATCH_LINGER));
    let _feed = feed.await.unwrap();
    let publisher = tokio::spawn(async move {
        for version in 0..600_u64 {
            let channel = Bytes::from(version.to_string());
            channels.add(NameHash::exact(&channel));
            let change = Change::Message(Message { channel, data: "m".into(), is_sharded: false });
            let key = names::messages();
            group.record(HistoryEvent::Change(Event {
                key,
                change,
                ts: 0,
                version,
                notice: None,
                after: None,
            }));
            sleep(LATENCY / 5).await;
        }
    });
    for number in 0..500 {
        assert_eq!(received.recv().await.flatten(), Some(number.to_string().into()));
    }
    assert!(!publisher.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_watcher_of_a_new_key_misses_no_change_whenever_it_starts() {
    let (group, hub) = Distant::start();
    let watchers = (0..200).map(async |version| {
        sleep(Duration::from_millis(version * version / 20)).await;
        let key = format!("{version}:");
        let mut watcher = watch(&hub, std::slice::from_ref(&key), None).await;
        group.record(change(&key, version));
        assert_eq!(changes(&mut watcher, 2).await, [version]);
    });
    futures::future::join_all(watchers).await;
}
