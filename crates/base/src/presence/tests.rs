//! The check of a write, over real sockets.

use std::io::Write;
use std::net::TcpStream;

use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use super::*;
use crate::socket::MovableSocket;

/// Both ends of a connection whose commands have waited.
async fn after_gap(contact: Contact) -> (TcpStream, MovableSocket, Arc<Presence>) {
    let (client, socket, presence) = connect(contact).await;
    presence.record_pause();
    (client, socket, presence)
}

async fn connect(contact: Contact) -> (TcpStream, MovableSocket, Arc<Presence>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let socket = MovableSocket::new(listener.accept().await.unwrap().0);

    let monitor = Arc::<PresenceMonitor>::default();
    monitor.detector.lock().record_contact(contact, host::now());
    let presence = monitor.add(socket.probe(), host::now());
    (client, socket, presence)
}

fn deadline() -> Deadline {
    Deadline::after(Duration::from_secs(60))
}

/// Sends until both kernels are full, and returns the bytes.
fn fill(mut client: &TcpStream) -> Vec<u8> {
    client.set_nonblocking(true).unwrap();
    let chunk: Vec<u8> = (0..=250).cycle().take(100_000).collect();
    let mut sent = Vec::new();
    while let Ok(written) = client.write(&chunk) {
        sent.extend(&chunk[..written]);
    }
    sent
}

#[tokio::test]
async fn a_close_is_found_behind_full_buffers() {
    let (client, socket, presence) = after_gap(Contact::Majority).await;
    fill(&client);
    drop(client);
    assert!(socket.probe().is_open(), "the close is still in the client's kernel");

    assert_eq!(on_behalf_of(vec![Arc::clone(&presence)], check(deadline())).await, Err(ClientLeft));
    assert_eq!(
        on_behalf_of(vec![presence], detached(check(deadline()))).await,
        Ok(Verdict::Exempt)
    );
}

#[tokio::test]
async fn the_check_loses_no_input_of_a_patient_client() {
    let (client, mut socket, presence) = after_gap(Contact::Majority).await;
    let sent = fill(&client);
    assert!(matches!(on_behalf_of(vec![presence], check(deadline())).await, Ok(Verdict::Present)));

    drop(client);
    let mut received = Vec::new();
    socket.read_to_end(&mut received).await.unwrap();
    assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
}

#[tokio::test]
async fn a_hang_is_a_gap_at_every_server() {
    for contact in [Contact::Alone, Contact::Majority] {
        let (client, socket, presence) = connect(contact).await;
        drop(client);
        while socket.probe().is_open() {
            tokio::task::yield_now().await;
        }

        let after_hang = host::now() + GAP_MIN * 4;
        presence.record_arrival(Some(after_hang), after_hang);
        assert_eq!(DeferredCheck::new(vec![presence]).poll(after_hang), Err(ClientLeft));
    }
}

#[tokio::test]
async fn an_early_close_excuses_a_wait_but_no_outage_and_no_pause() {
    // Each character is 250 ms: `+` with contact, `-` without, `z` hung, `p` paused. `c` marks the
    // input and its early close.
    for (history, is_dropped) in [
        ("+c++++++++", false),
        ("+c+-++++", false),
        ("zz++++++++++++++c++++", false),
        ("zz+c++++++++++++++++", true),
        ("+c+zz++++++++++++++++", true),
        ("+c+---", true),
        ("+c+p", true),
    ] {
        let (client, socket, presence) = connect(Contact::Majority).await;
        drop(client);
        while socket.probe().is_open() {
            tokio::task::yield_now().await;
        }

        let mut now = host::now();
        let detector = &presence.server.detector;
        for event in history.chars() {
            if event == 'c' {
                presence.record_arrival(Some(now), now);
                presence.evidence.lock().watch = Watch::ClosedEarly;
                continue;
            }
            now += GAP_MIN / 2;
            match event {
                '+' => detector.lock().record_contact(Contact::Majority, now),
                '-' => detector.lock().record_contact(Contact::Lost, now),
                'p' => presence.record_pause(),
                _ => {}
            }
        }

        presence.record_progress(now);
        assert_eq!(judge(&[presence], None, now, now).is_err(), is_dropped, "{history}");
    }
}

#[tokio::test]
async fn a_lease_ends_after_its_time_and_with_any_gap() {
    // Each character is 250 ms of a lease of 2 s: `+` with contact, `-` without, `z` hung.
    for (history, expected) in [
        ("+++++++", Ok(Verdict::Present)),
        ("++++++++", Err(ClientLeft)),
        ("+zz", Err(ClientLeft)),
        ("+---", Err(ClientLeft)),
    ] {
        let (client, socket, presence) = after_gap(Contact::Majority).await;
        drop(client);
        while socket.probe().is_open() {
            tokio::task::yield_now().await;
        }

        let mut now = host::now();
        let lease = PresenceLease { checked_at: now, until: now + GAP_MIN * 4 };
        let detector = &presence.server.detector;
        detector.lock().record_running(now);
        for event in history.chars() {
            now += GAP_MIN / 2;
            match event {
                '+' => detector.lock().record_contact(Contact::Majority, now),
                '-' => detector.lock().record_contact(Contact::Lost, now),
                _ => {}
            }
        }

        let queueing = with_lease(Some(lease), async { DeferredCheck::of_task() });
        let mut check = on_behalf_of(vec![presence], queueing).await;
        assert_eq!(check.poll(now), expected, "{history}");
    }
}
