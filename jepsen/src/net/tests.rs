//! The proxies over real sockets, between two servers that echo what they receive.

use super::*;

/// The timeout of a test, which is far longer than any of them takes.
const SOON: Duration = Duration::from_secs(20);
/// How long a test waits to see that nothing arrives.
const A_WHILE: Duration = Duration::from_millis(200);

/// Process 0 connects to process 1.
struct World {
    net: Net,
    _echo: JoinSet<()>,
}

impl World {
    async fn new() -> Self {
        let mut echo = JoinSet::new();
        let mut ports = Vec::new();
        for _ in 0..2 {
            let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
            ports.push(listener.local_addr().expect("an address").port());
            echo.spawn(async move {
                let mut streams = JoinSet::new();
                while let Ok((mut stream, _)) = listener.accept().await {
                    streams.spawn(async move {
                        let head = read_head(&mut stream).await.expect("a head");
                        assert!(head.starts_with(b"GET /rpc HTTP/1.1\r\nhost: x\r\n"), "{head:?}");
                        let (mut read, mut write) = stream.split();
                        tokio::io::copy(&mut read, &mut write).await.ok();
                        write.shutdown().await.ok();
                    });
                }
            });
        }
        let net = Net::start(ports, None, 1).await.expect("proxies start");
        Self { net, _echo: echo }
    }

    async fn connect(&self) -> TcpStream {
        let port = self.net.wires.ports[1];
        self.request(&format!("GET http://127.0.0.1:{port}/rpc HTTP/1.1\r\nhost: x\r\n\r\n")).await
    }

    /// Sends something to the proxy of process 0.
    async fn request(&self, head: &str) -> TcpStream {
        let proxy = ("127.0.0.1", self.net.proxies[0]);
        let mut stream = TcpStream::connect(proxy).await.expect("the proxy accepts");
        stream.write_all(head.as_bytes()).await.ok();
        stream
    }

    /// A connection over which bytes have passed.
    async fn connected() -> (Self, TcpStream) {
        let world = Self::new().await;
        let mut stream = world.connect().await;
        send(&mut stream, "before").await;
        receive(&mut stream, "before").await;
        (world, stream)
    }

    fn cut(&self, links: &[(usize, usize)], cut: Cut) -> LinkFault {
        self.net.impose(links.to_vec(), Link { cut, ..Link::default() })
    }
}

async fn send(stream: &mut TcpStream, text: &str) {
    stream.write_all(text.as_bytes()).await.expect("it can be sent");
}

async fn receive(stream: &mut TcpStream, text: &str) {
    let mut received = vec![0; text.len()];
    let read = timeout(SOON, stream.read_exact(&mut received)).await;
    read.expect("in time").expect("it arrives");
    assert_eq!(String::from_utf8_lossy(&received), text);
}

async fn receive_nothing(stream: &mut TcpStream) {
    let read = timeout(A_WHILE, stream.read_u8()).await;
    assert!(read.is_err(), "{read:?}");
}

async fn is_reset(stream: &mut TcpStream) {
    let read = timeout(SOON, stream.read_u8()).await.expect("in time");
    let kind = read.expect_err("nothing arrives").kind();
    let reset = [io::ErrorKind::ConnectionReset, io::ErrorKind::UnexpectedEof];
    assert!(reset.contains(&kind), "{kind:?}");
}

#[tokio::test]
async fn a_healthy_link_carries_everything_and_its_end() {
    let (world, mut stream) = World::connected().await;
    let fault = world.cut(&[(0, 1), (1, 0)], Cut::None);
    let many = "0123456789".repeat(200_000);
    let (mut read, mut write) = stream.split();
    let mut received = String::new();
    let send = async {
        write.write_all(many.as_bytes()).await.expect("it can be sent");
        write.shutdown().await.expect("it can be ended");
    };
    let (read, ()) = tokio::join!(read.read_to_string(&mut received), send);
    read.expect("it ends in order");
    assert!(received == many);
    assert!(!fault.has_held() && !fault.has_slowed());
}

#[tokio::test]
async fn a_silent_cut_holds_bytes_back_and_loses_none() {
    let (world, mut stream) = World::connected().await;
    for links in [&[(0, 1)][..], &[(1, 0)], &[(0, 1), (1, 0)]] {
        let cut = world.cut(links, Cut::Silent);
        send(&mut stream, "during").await;
        receive_nothing(&mut stream).await;
        assert!(cut.has_held() && !cut.has_slowed());
        drop(cut);
        receive(&mut stream, "during").await;
    }
    let _cut = world.cut(&[(1, 0)], Cut::Silent);
    let mut other = world.connect().await;
    send(&mut other, "a new connection hangs").await;
    receive_nothing(&mut other).await;
}

#[tokio::test]
async fn a_reset_breaks_old_and_new_connections() {
    let (world, mut stream) = World::connected().await;
    let cut = world.cut(&[(1, 0)], Cut::Reset);
    is_reset(&mut stream).await;
    is_reset(&mut world.connect().await).await;
    assert!(cut.has_held());
    drop(cut);
    let mut stream = world.connect().await;
    send(&mut stream, "after").await;
    receive(&mut stream, "after").await;
}

#[tokio::test]
async fn a_new_connection_costs_a_round_trip_of_its_own() {
    let world = World::new().await;
    let _far = world.net.impose(vec![(0, 1), (1, 0)], Link { delay: A_WHILE, ..Link::default() });
    let start = tokio::time::Instant::now();
    let mut stream = world.connect().await;
    send(&mut stream, "far").await;
    receive(&mut stream, "far").await;
    assert!(start.elapsed() >= 4 * A_WHILE, "{:?}", start.elapsed());
}

#[tokio::test]
async fn a_large_packet_stalls_only_its_own_connection() {
    let (world, mut stream) = World::connected().await;
    let link = Link { packet_bytes_max: Some(100), ..Link::default() };
    let fault = world.net.impose(vec![(0, 1)], link);
    let large = "x".repeat(101);
    for text in [&large, "behind"] {
        send(&mut stream, text).await;
        receive_nothing(&mut stream).await;
    }
    let mut other = world.connect().await;
    send(&mut other, "small").await;
    receive(&mut other, "small").await;
    assert!(fault.has_held());
    drop(fault);
    receive(&mut stream, &format!("{large}behind")).await;
}

#[tokio::test]
async fn overlapping_faults_heal_one_by_one() {
    let (world, mut stream) = World::connected().await;
    let long = world.cut(&[(0, 1), (1, 0)], Cut::Silent);
    let short = world.cut(&[(1, 0)], Cut::Silent);
    send(&mut stream, "during").await;
    receive_nothing(&mut stream).await;
    drop(short);
    receive_nothing(&mut stream).await;
    drop(long);
    receive(&mut stream, "during").await;
}
