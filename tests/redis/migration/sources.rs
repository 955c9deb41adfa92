//! Sources that fail over, shut down, refuse `PSYNC` in their own words, or have odd certificates.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::{fs, io, thread};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use redis::{Commands, InfoDict, Value, cmd};
use rustix::process::Signal;

use super::{call, finish, migrate, start_redis, until_logged};
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};

async fn until_reported(url: &str, text: &str) {
    until(text, async || {
        let info: String = cmd("INFO").query(&mut redis(url)).expect("read");
        if info.contains(text) { Ok(()) } else { Err(info) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_planned_failover_of_the_source_never_promotes_the_migration() {
    let mut world = World::new();
    let old = start_redis(&mut world, &[]).await;
    let port = port_of(&old.url).to_string();
    let flags = ["--replicaof", "127.0.0.1", &port, "--dbfilename", "replica.rdb"];
    let mut replica = start_redis(&mut world, &flags).await;
    until_reported(&replica.url, "master_link_status:up").await;
    let dev = world.start_dev(1).await;
    let migration = migrate(&world, "migration", &old.url, &dev.url);
    until_logged(&migration.0, "safe to switch").await;

    // Only the migration has the last write when the failover begins.
    replica.process.signal(Signal::STOP);
    let mut source = redis(&old.url);
    call(&mut source, "INCR counter");
    assert_eq!(call(&mut source, "WAIT 1 0"), Value::Int(1));
    until("the migration has acknowledged the stream", async || {
        let info: InfoDict = cmd("INFO").query(&mut source).expect("read");
        let end: u64 = info.get("master_repl_offset").expect("an offset");
        let own: String = info.get("slave1").expect("a second replica");
        let has_offset = |offset: &u64| own.contains(&format!("offset={offset},"));
        if [end - 1, end].iter().any(has_offset) { Ok(()) } else { Err(own) }
    })
    .await;
    call(&mut source, "FAILOVER");
    replica.process.signal(Signal::CONT);
    until_reported(&replica.url, "role:master").await;

    call(&mut redis(&replica.url), "INCR counter");
    until("the write of the new primary arrives", async || {
        match redis(&dev.url).get::<_, u64>("counter") {
            Ok(2) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    finish(migration).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_migration_that_keeps_up_lets_the_source_shut_down() {
    let mut world = World::new();
    let mut old = start_redis(&mut world, &["--shutdown-timeout", "3600"]).await;
    let dev = world.start_dev(1).await;
    let (launch, _migration) = migrate(&world, "migration", &old.url, &dev.url);
    until_logged(&launch, "safe to switch").await;

    call(&mut redis(&old.url), "SET last write");
    old.process.signal(Signal::TERM);
    until("Redis ends", async || old.process.ended().ok_or_else(String::new)).await;
    assert_eq!(redis(&dev.url).get("last"), Ok("write".to_owned()));
}

/// Forwards a connection to Redis, but answers `PSYNC` with an error.
fn refuse_psync(mut client: TcpStream, port: u16, error: &str) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port))?;
    let (mut replies, mut back) = (server.try_clone()?, client.try_clone()?);
    thread::spawn(move || io::copy(&mut replies, &mut back));

    let mut buffer = [0; 4096];
    loop {
        let count = client.read(&mut buffer)?;
        match &buffer[..count] {
            [] => return server.shutdown(Shutdown::Both),
            request if request.windows(5).any(|word| word == b"PSYNC") => {
                client.write_all(format!("-{error}\r\n").as_bytes())?;
            }
            request => server.write_all(request)?,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn any_lasting_refusal_of_psync_leads_to_the_scan() {
    let mut world = World::new();
    let old = start_redis(&mut world, &[]).await;
    let dev = world.start_dev(1).await;
    call(&mut redis(&old.url), "SET key value");

    let error = "ERR command not support for your account";
    let proxy = TcpListener::bind(("127.0.0.1", world.port())).expect("a port");
    let url = format!("redis://{}", proxy.local_addr().expect("an address"));
    let port = port_of(&old.url);
    thread::spawn(move || {
        for client in proxy.incoming().flatten() {
            thread::spawn(move || refuse_psync(client, port, error));
        }
    });

    let ended = world.sage(&dev.url, &["migrate", &url]).await;
    assert!(ended.stderr.contains(error) && ended.stderr.contains("with SCAN"), "{ended:?}");
    ended.exited(0);
    assert_eq!(redis(&dev.url).get("key"), Ok("value".to_owned()));
}

/// Writes `ca.pem`, and `server.pem` for these names, with their keys.
fn write_certificates(world: &World, names: &[&str]) {
    let [ca_key, key] = [(); 2].map(|()| KeyPair::generate().expect("a key"));
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = authority.self_signed(&ca_key).expect("a certificate");

    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let params = CertificateParams::new(names).expect("names");
    let server = params.signed_by(&key, &Issuer::new(authority, &ca_key)).expect("a certificate");
    for (name, text) in [
        ("ca.pem", ca.pem()),
        ("ca.key", ca_key.serialize_pem()),
        ("server.pem", server.pem()),
        ("server.key", key.serialize_pem()),
    ] {
        fs::write(world.directory().join(name), text).expect("written");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_source_with_tls_is_trusted_by_the_name_in_its_url_or_by_its_own_certificate() {
    for (names, shown, trusted, refused) in [
        (&["localhost"][..], "server", "ca", None),
        (&[], "ca", "ca", Some("server")),
        (&[], "server", "server", Some("ca")),
        (&["elsewhere.test"], "server", "server", Some("ca")),
    ] {
        let mut world = World::new();
        write_certificates(&world, names);
        let port = world.port();
        let flags = format!(
            "--tls-port {port} --tls-cert-file {shown}.pem --tls-key-file {shown}.key \
             --tls-auth-clients no --cluster-enabled yes --cluster-port {} \
             --cluster-announce-ip 127.0.0.1",
            world.port()
        );
        let old = start_redis(&mut world, &flags.split(' ').collect::<Vec<_>>()).await;
        call(&mut redis(&old.url), "CLUSTER ADDSLOTSRANGE 0 16383");
        until("the cluster serves", async || {
            redis(&old.url).set::<_, _, ()>("key", 1).map_err(|error| error.to_string())
        })
        .await;

        let dev = world.start_dev(1).await;
        let compare = async |file: &str| {
            let source = format!("rediss://localhost:{port}");
            let script = format!("sage migrate {source} --compare --source-tls-ca {file}.pem");
            world.shell(&dev.url, &script).await
        };
        redis(&dev.url).set::<_, _, ()>("key", 1).expect("written");
        compare(trusted).await.exited(0);
        if let Some(file) = refused {
            compare(file).await.refused(&["certificate", "--source-tls-ca"]);
        }
    }
}
