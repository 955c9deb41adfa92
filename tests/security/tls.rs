//! A cluster with certificates of its own authority: outsiders can neither eavesdrop nor join.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use sagedb_base::tls::trusting;
use sagedb_client::http;
use sagedb_types::clock::{Clock, SystemClock};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::common::command::run;
use crate::common::http::Http;
use crate::common::metrics::Metrics;
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::{World, port_of, sage};
use crate::security::hostile_clients;
use crate::security::hostile_clients::Authority;

/// Makes an authority in a directory, and certificates for some hosts.
pub(crate) async fn certificates(world: &World, directory: &str, hosts: &str) {
    world.sage("", &["cert", "new", directory, "--hosts", hosts]).await.exited(0);
}

async fn until_ready(world: &World, node: &Node) {
    until("the server is ready", async || {
        let args = ["count", "--url", &node.url, "--tls-ca", "certs/ca.pem"];
        let ended = run(&world.launch("command", sage(), &args)).await;
        if ended.code == Some(0) { Ok(()) } else { Err(format!("{ended:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_speaks_tls_with_its_clients_and_among_itself() {
    let mut world = World::new();
    let further = ["cert", "new", "certs", "--hosts", "a,b", "--also", "balancer,*.nodes.test"];
    world.sage("", &further).await.exited(0);
    certificates(&world, "others", "a").await;
    let file = |name: &str| world.directory().join(name);
    let both = ["certs/ca.pem", "others/ca.pem"].map(|name| fs::read(file(name)).expect("a file"));
    fs::write(file("certs/ca.pem"), both.concat()).expect("a file");
    let mut group = world.group("red", 3, &[]);
    let mut coordinator = world.coordinator(group.urls());
    for node in group.nodes.iter_mut().chain([&mut coordinator]) {
        node.secure("certs", "a", None);
    }
    group.start_all();
    coordinator.start().expect("the coordinator can be started");
    until_ready(&world, &coordinator).await;

    let url = coordinator.url.clone();
    let trusting = [("SAGE_TLS_CA", "certs/ca.pem")];
    world.sage_with(&url, &["put", "k", "v"], &trusting).await.exited(0);
    assert_eq!(world.sage_with(&url, &["get", "k"], &trusting).await.exited(0), "v\n");
    let bench = ["bench", "--duration", "500ms", "--warmup", "0s", "--keys", "10", "--cleanup"];
    world.sage_with(&url, &bench, &trusting).await.exited(0);
    assert_eq!(world.sage_with(&url, &["count"], &trusting).await.exited(0), "1\n");

    // Clients can use any name in the certificate.
    let address = SocketAddr::from(([127, 0, 0, 1], port_of(&url)));
    for name in ["a", "balancer", "any.nodes.test"] {
        let client = http(Some(&world.directory().join("certs/ca.pem")));
        let client =
            client.expect("an authority").resolve(name, address).build().expect("a client");
        let url = url.replace("127.0.0.1", name);
        Http { client }.get(&url, "k").await.expect(200);
    }

    // A client that trusts no authority, or another one, sends nothing.
    world.sage(&url, &["get", "k"]).await.refused(&["--tls-ca"]);
    let deceived = [("SAGE_TLS_CA", "others/ca.pem")];
    world.sage_with(&url, &["get", "k"], &deceived).await.refused(&["certificate"]);
    let plain = url.replace("https://", "http://");
    world.sage(&plain, &["get", "k"]).await.refused(&["speaks TLS"]);

    // A renewed certificate is used from the next connection on, without a restart, also if it is
    // of another authority that the servers trust.
    let renew = |name: &str| {
        let path = |authority: &str| world.directory().join(format!("{authority}/{name}"));
        fs::copy(path("others"), path("certs")).expect("the file can be replaced");
    };
    renew("a.key");
    renew("a.pem");
    assert_eq!(world.sage_with(&url, &["get", "k"], &deceived).await.exited(0), "v\n");
    let log = fs::read_to_string(coordinator.launch.log()).expect("a log");
    assert!(log.contains("the certificates were reloaded"), "{log}");

    // Then the servers need the old authority no more.
    renew("ca.pem");
    coordinator.kill();
    coordinator.start().expect("the coordinator can be started");
    until_ready(&world, &coordinator).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_get_the_public_certificate_and_its_authority_admits_no_peer() {
    let mut world = World::new();
    certificates(&world, "certs", "internal").await;
    certificates(&world, "company", "redis").await;
    let public =
        ["--tls-public-cert", "company/redis.pem", "--tls-public-key", "company/redis.key"];
    let mut group = world.group("red", 3, &public);
    for node in &mut group.nodes {
        node.secure("certs", "internal", None);
    }
    group.start_all();
    let mut outsider = world.coordinator(group.urls());

    // Both certificates are valid for 127.0.0.1. The shard forms only if peers get their own.
    let url = group.url(0);
    let get = async |authority: &str, name: &str| {
        let client = http(Some(&world.directory().join(authority).join("ca.pem")));
        let address = SocketAddr::from(([127, 0, 0, 1], port_of(url)));
        let client = client.expect("an authority").resolve(name, address).build();
        let url = format!("{}/count", url.replace("127.0.0.1", name));
        let response = client.expect("a client").get(url).send().await;
        response.and_then(reqwest::Response::error_for_status).map_err(|error| format!("{error:?}"))
    };
    until("the shard serves", async || get("company", "127.0.0.1").await).await;
    get("company", "redis").await.expect("the public name");
    get("certs", "internal").await.expect("the internal name");
    let refused = get("certs", "127.0.0.1").await.expect_err("the public certificate");
    assert!(refused.contains("InvalidCertificate"), "{refused}");

    // A process with a certificate of the company trusts the shard, but the shard refuses it.
    world.shell("", "cp -r company both && cat certs/ca.pem >> both/ca.pem").await.exited(0);
    outsider.secure("both", "redis", None);
    outsider.start().expect("the coordinator can be started");
    until("the outsider is refused", async || {
        let args = ["count", "--url", &outsider.url, "--tls-ca", "company/ca.pem", "--timeout=1s"];
        let ended = run(&world.launch("command", sage(), &args)).await;
        let said = format!("{ended:?}");
        assert_ne!(ended.code, Some(0), "{said}");
        if said.contains("UnknownCA") { Ok(()) } else { Err(said) }
    })
    .await;

    // It is renewed without a restart.
    certificates(&world, "renewed", "redis").await;
    world.shell("", "cp renewed/redis.* company").await.exited(0);
    get("renewed", "redis").await.expect("the new certificate");
}

#[tokio::test]
#[ignore = "needs curl"]
async fn a_public_certificate_that_clients_would_refuse_is_not_used() {
    let mut world = World::new();
    certificates(&world, "certs", "a").await;
    let port = world.port();
    let public = ["--tls-public-cert", "public.pem", "--tls-public-key", "public.key"];
    let mut node = world.server(port, &["shard", "--port", &port.to_string()]);
    node.launch.args.extend(public.map(String::from));
    node.secure("certs", "a", None);

    let path = |name: &str| world.directory().join(name);
    let root = Authority::new("root");
    let middle = Authority::expiring("middle", 20, Some(&root));
    let expired = Authority::expiring("expired", -1, Some(&root));
    fs::write(path("root.pem"), root.own.pem()).expect("a file");
    let install = |days, signer: &Authority, included: &Authority| {
        let (certificate, key) = signer.sign(days);
        fs::write(path("public.pem"), certificate.pem() + &included.own.pem()).expect("a file");
        fs::write(path("public.key"), key.serialize_pem()).expect("a file");
    };
    let faults = [
        (-1, &middle, &middle, "expired"),
        (365, &expired, &expired, "certificate 2"),
        (365, &middle, &root, "has signed"),
    ];

    // The intermediate certificate expires first, and a bad renewal changes nothing.
    install(365, &middle, &middle);
    node.start().expect("the node can be started");
    let probe = format!("curl -sSf --cacert root.pem {}/status", node.url);
    let status = until("it serves", async || {
        let ended = world.shell("", &probe).await;
        if ended.code == Some(0) { Ok(ended.json(0)) } else { Err(ended.stderr) }
    });
    let certificate = status.await["certificate"].take();
    assert!(matches!(certificate["days_left"].as_i64(), Some(19 | 20)), "{certificate}");
    for (days, signer, included, _) in faults {
        install(days, signer, included);
        world.shell("", &probe).await.exited(0);
    }

    node.kill();
    for (days, signer, included, reason) in faults {
        install(days, signer, included);
        run(&node.launch).await.refused(&["public.pem", reason]);
    }
    world.shell("", "cp certs/ca.pem public.pem && cp certs/ca.key public.key").await.exited(0);
    run(&node.launch).await.refused(&["public.pem", "self-signed"]);
}

#[tokio::test]
async fn a_server_warns_before_its_certificate_expires_and_if_others_can_read_its_key() {
    let mut world = World::new();
    let ours = Authority::new("ours");
    let (node, _) = hostile_clients::start(&mut world, &ours, 20).await;
    let path = |name: &str| world.directory().join("certs").join(name);
    let client = http(Some(&path("ca.pem"))).expect("an authority").build().expect("a client");
    let days_left = async || {
        let metrics = Metrics::of(&Http { client: client.clone() }, &node.url).await;
        let expires = metrics.value("sage_certificate_expires_seconds").expect("a certificate");
        (expires - Duration::from_millis(SystemClock.now_ms()).as_secs_f64()) / 86400.0
    };
    let until_warned = async |times: usize| {
        until("there is a warning", async || {
            let log = fs::read_to_string(node.launch.log()).expect("a log");
            if log.matches("expires soon").count() == times { Ok(log) } else { Err(log) }
        })
        .await
    };
    let left = days_left().await;
    assert!((19.9..20.0).contains(&left), "{left} days");
    let log = until_warned(1).await;
    assert!(log.contains("chmod go= certs/a.key"), "{log}");

    let (certificate, key) = ours.sign(10);
    fs::write(path("a.key"), key.serialize_pem()).expect("a file");
    fs::write(path("a.pem"), certificate.pem()).expect("a file");
    let left = days_left().await;
    assert!((9.9..10.0).contains(&left), "{left} days");
    until_warned(2).await;
}

#[tokio::test]
async fn the_first_certificate_to_expire_that_the_chain_needs_is_reported() {
    let mut world = World::new();
    let directory = world.directory().join("certs");
    fs::create_dir(&directory).expect("a directory");
    let unused = Authority::expiring("unused", 3, None).own.pem();
    let install = |[server, intermediate, authority]: [i64; 3]| {
        let root = Authority::expiring("root", authority, None);
        let middle = Authority::expiring("middle", intermediate, Some(&root));
        let (certificate, key) = middle.sign(server);
        let chain = [certificate.pem(), unused.clone(), middle.own.pem()].concat();
        let trusted = [unused.clone(), root.own.pem()].concat();
        for (name, text) in [("ca.pem", trusted), ("a.pem", chain), ("a.key", key.serialize_pem())]
        {
            fs::write(directory.join(name), text).expect("a file");
        }
    };
    install([365, 20, 400]);
    let port = world.port();
    let mut node = world.server(port, &["node", "--port", &port.to_string(), "--data", "data"]);
    node.secure("certs", "a", None);
    node.start().expect("the node can be started");

    for (days, kind, first) in [
        (None, "intermediate", 20),
        (Some([365, 400, 10]), "authority", 10),
        (Some([5, 20, 10]), "server", 5),
    ] {
        days.into_iter().for_each(install);
        until_ready(&world, &node).await;
        let client = http(Some(&directory.join("ca.pem"))).expect("an authority");
        let client = client.build().expect("a client");
        let metrics = Metrics::of(&Http { client }, &node.url).await;
        let expires = metrics.value("sage_certificate_expires_seconds").expect("a certificate");
        let left = (expires - Duration::from_millis(SystemClock.now_ms()).as_secs_f64()) / 86400.0;
        assert!((f64::from(first) - left).abs() < 0.1, "{kind}: {left} days");
        assert!(metrics.text.contains(&format!(r#"{{certificate="{kind}"}}"#)), "{kind}");

        let status = world.sage_with(&node.url, &["status"], &[("SAGE_TLS_CA", "certs/ca.pem")]);
        let status = status.await.exited(0);
        let warning = format!("The {kind} certificate of {} expires in", node.url);
        assert!(status.contains(&warning), "{status}");
        let log = fs::read_to_string(node.launch.log()).expect("a log");
        assert!(log.contains(&format!("the {kind} certificate expires soon")), "{log}");
    }
}

#[tokio::test]
async fn the_authority_is_replaced_without_a_restart_and_a_bad_file_is_ignored() {
    let mut world = World::new();
    certificates(&world, "certs", "a").await;
    certificates(&world, "new", "a").await;
    world.shell("", "cp -r certs old && cp -r certs peer").await.exited(0);
    let mut replica = world.group("red", 1, &[]).nodes.remove(0);
    let mut coordinator = world.coordinator([&replica.url]);
    replica.secure("peer", "a", None);
    coordinator.secure("certs", "a", None);
    replica.start().expect("the replica can be started");
    coordinator.start().expect("the coordinator can be started");
    until_ready(&world, &coordinator).await;

    // Outgoing: the coordinator reaches a replica of the new authority.
    let both = "cat old/ca.pem new/ca.pem | tee certs/ca.pem > peer/ca.pem && cp new/a.* peer";
    world.shell("", both).await.exited(0);
    replica.kill();
    replica.start().expect("the replica can be started");
    until_ready(&world, &coordinator).await;

    // Incoming: the replica refuses a coordinator of the old authority.
    world.shell("", "cp new/ca.pem peer").await.exited(0);
    coordinator.kill();
    coordinator.start().expect("the coordinator can be started");
    until("the coordinator is refused", async || {
        let log = fs::read_to_string(coordinator.launch.log()).expect("a log");
        if log.contains("UnknownCA") { Ok(()) } else { Err(log) }
    })
    .await;
    world.shell("", "cp new/a.* certs").await.exited(0);
    until_ready(&world, &coordinator).await;

    for (warnings, bad) in [(1, "cp old/ca.pem peer"), (2, "echo > peer/ca.pem")] {
        world.shell("", bad).await.exited(0);
        coordinator.kill();
        coordinator.start().expect("the coordinator can be started");
        until_ready(&world, &coordinator).await;
        let log = fs::read_to_string(replica.launch.log()).expect("a log");
        assert!(log.matches("keeping the previous certificates").count() >= warnings, "{log}");
    }
}

#[tokio::test]
async fn the_status_asks_for_a_new_certificate_if_that_of_a_member_has_expired() {
    let mut world = World::new();
    let ours = Authority::new("ours");
    let (mut replica, _) = hostile_clients::start(&mut world, &ours, 4000).await;
    let mut coordinator = world.coordinator([&replica.url]);
    coordinator.secure("certs", "a", None);
    coordinator.start().expect("the coordinator can be started");
    until_ready(&world, &coordinator).await;

    replica.kill();
    let (certificate, key) = ours.sign(-1);
    let key = PrivateKeyDer::try_from(key.serialize_der()).expect("a key");
    show(certificate.der().clone(), key, port_of(&replica.url)).await;
    until("the status says what to do", async || {
        let trusting = [("SAGE_TLS_CA", "certs/ca.pem")];
        let status = world.sage_with(&coordinator.url, &["status"], &trusting).await;
        let is_named = status.stdout.contains("Renew the certificates");
        if is_named { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

/// Shows a certificate to all clients that connect to a port.
async fn show(certificate: CertificateDer<'static>, key: PrivateKeyDer<'static>, port: u16) {
    let client = trusting(None).expect("there is no file to read");
    let config = ServerConfig::builder_with_provider(Arc::clone(client.crypto_provider()))
        .with_safe_default_protocol_versions()
        .expect("the versions of the client")
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .expect("a certificate");
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("a port");
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            acceptor.accept(socket).await.ok();
        }
    });
}

#[tokio::test]
async fn a_client_says_what_is_wrong_with_a_self_signed_certificate() {
    let mut world = World::new();
    certificates(&world, "certs", "a").await;
    let path = |name: &str| world.directory().join("certs").join(name);
    let own = CertificateDer::from_pem_file(path("ca.pem")).expect("a certificate");
    let key = PrivateKeyDer::from_pem_file(path("ca.key")).expect("a key");
    let port = world.port();
    show(own, key, port).await;
    let url = format!("https://127.0.0.1:{port}");
    let trusting = [("SAGE_TLS_CA", "certs/ca.pem")];
    let ended = world.sage_with(&url, &["get", "k"], &trusting).await;
    ended.refused(&["self-signed", "sage cert new"]);
}

#[tokio::test]
async fn certificates_are_world_readable_but_keys_are_private() {
    let world = World::new();
    certificates(&world, "certs", "a").await;
    fs::write(world.directory().join("certs/any"), "").expect("a file");
    let readers = |name: &str| {
        let file = fs::metadata(world.directory().join("certs").join(name)).expect("a file");
        file.permissions().mode() & 0o444
    };
    assert_eq!([readers("ca.pem"), readers("a.pem")], [readers("any"); 2]);
    assert_eq!([readers("ca.key"), readers("a.key")], [0o400; 2]);
}

#[tokio::test]
async fn a_server_refuses_certificates_that_can_not_work() {
    let world = World::new();
    certificates(&world, "certs", "a,b").await;
    let shard = |flags: &[&str]| {
        let args = [&["shard", "--port", "1", "--data", "none"], flags].concat();
        world.launch("server", sage(), &args)
    };
    let pem = |label: &str, body: &str| {
        format!("-----BEGIN {label} KEY-----\n{body}\n-----END {label} KEY-----\n")
    };
    let ed448 = format!("MEcCAQAwBQYDK2VxBDsEOQ{}==", "A".repeat(76));
    for (name, text) in [
        ("pkcs8.key", pem("ENCRYPTED PRIVATE", "AAAA")),
        ("legacy.key", pem("EC PRIVATE", "Proc-Type: 4,ENCRYPTED\n\nAAAA")),
        ("ed448.key", pem("PRIVATE", &ed448)),
    ] {
        fs::write(world.directory().join(name), text).expect("written");
    }
    world.shell("", "cat certs/ca.pem certs/a.pem > reversed.pem").await.exited(0);

    let tls = |cert, key| ["--tls-ca", "certs/ca.pem", "--tls-cert", cert, "--tls-key", key];
    for (flags, reason) in [
        (&["--tls-cert", "certs/a.pem"][..], "--tls-key"),
        (&tls("certs/a.pem", "certs/b.key"), "certs/a.pem"),
        (&tls("certs/none.pem", "certs/a.key"), "certs/none.pem"),
        (&tls("certs/ca.pem", "certs/ca.key"), "sage cert new"),
        (&tls("certs/a.pem", "pkcs8.key"), "the private key is encrypted"),
        (&tls("certs/a.pem", "legacy.key"), "the private key is encrypted"),
        (&tls("certs/a.pem", "ed448.key"), "type or curve is not supported"),
        (&tls("reversed.pem", "certs/a.key"), "in the wrong order"),
        (&["--replicas", "https://127.0.0.1:2"], "--tls-cert"),
    ] {
        run(&shard(flags)).await.refused(&[reason]);
    }
    for host in ["*.nodes", "*", "a.*.nodes.test", "a.", "../a", "https://a", "a:4000", ""] {
        for hosts in [&["--hosts", host][..], &["--hosts", "a", "--also", host]] {
            let args = [&["cert", "new", "more"], hosts].concat();
            world.sage("", &args).await.refused(&[&format!("'{host}'"), "*.example.com"]);
        }
    }
    assert!(!world.directory().join("more").exists(), "nothing was made");
}

#[tokio::test]
async fn a_renewed_certificate_without_the_name_of_its_server_is_not_used() {
    let mut world = World::new();
    let ours = Authority::new("ours");
    let (node, _) = hostile_clients::start(&mut world, &ours, 100).await;

    let (certificate, key) = ours.sign_for("elsewhere.test", 100);
    for (name, text) in [("a.pem", certificate.pem()), ("a.key", key.serialize_pem())] {
        fs::write(world.directory().join("certs").join(name), text).expect("written");
    }
    until_ready(&world, &node).await;
    until("the server reports it", async || {
        let log = fs::read_to_string(node.launch.log()).expect("a log");
        if log.contains("is not valid for 127.0.0.1") { Ok(()) } else { Err(log) }
    })
    .await;
}
