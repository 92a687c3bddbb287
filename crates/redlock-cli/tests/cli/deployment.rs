//! The files in `deploy/` start servers that grant locks. Neither Docker nor Kubernetes nor systemd
//! takes part.

use std::mem::replace;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use redlock_core::status::Provisioned;
use redlock_core::{Config, Redlock};
use redlock_tests::{HANG, Optional, RedisServer, clean_command, eventually, needs, provision};
use serde_json::Value;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::sleep;

const REDIS_CONF: &str = include_str!("../../../../deploy/redis/redis.conf");
const USERS: &str = include_str!("../../../../deploy/docker/users.acl");
const COMPOSE: &str = include_str!("../../../../deploy/docker/compose.yaml");
const DOCKERFILE: &str = include_str!("../../../../deploy/docker/Dockerfile");
const KUBERNETES: &str = include_str!("../../../../deploy/kubernetes/locks.yaml");
/// The command of the unit in the package redis-server of Debian.
const DEBIAN: &str =
    "/usr/bin/redis-server /etc/redis/redis.conf --supervised systemd --daemonize no";

/// Nearly half of it is the server deadline, which a busy machine has to meet.
const MAX_TTL: Duration = Duration::from_secs(6);
const SERVER_DEADLINE: Duration = Duration::from_millis(2_700);

fn words(command: &Value) -> Vec<&str> {
    command.as_array().unwrap().iter().map(|word| word.as_str().unwrap()).collect()
}

/// The server that this command starts, with `deploy/redis/redis.conf` and the users of Compose.
async fn start(command: &[&str]) -> RedisServer {
    let [binary, "/etc/redis/redis.conf", settings @ ..] = command else { panic!("{command:?}") };
    let binary = Path::new(binary).file_name().unwrap().to_str().unwrap();
    let options = RedisServer::options().binary(binary).config_file(REDIS_CONF).acl_file(USERS);
    let with_settings = settings.chunks(2).fold(options, |options, setting| match setting {
        [name, value] => options.config(name.strip_prefix("--").unwrap(), value),
        _ => panic!("{setting:?} has no value"),
    });
    with_settings.start().await
}

/// The folder for data. A server does not start without it.
fn data_dir() -> &'static str {
    REDIS_CONF.lines().find_map(|line| line.strip_prefix("dir ")).unwrap()
}

fn as_locker(server: &RedisServer) -> String {
    format!("redis://locker:change-me@127.0.0.1:{}", server.port())
}

fn settings(servers: &[RedisServer]) -> Config {
    let config =
        Config::servers(servers.iter().map(as_locker)).key_prefix("locks:").max_ttl(MAX_TTL);
    config.ttl(MAX_TTL).server_deadline(SERVER_DEADLINE).build().unwrap()
}

#[tokio::test]
async fn servers_of_the_compose_file_grant_locks_after_its_provision_step() {
    needs(Optional::Valkey);
    let compose: Value = serde_saphyr::from_str(COMPOSE).unwrap();
    let services = compose["services"].as_object().unwrap();
    let provision = &services["provision"];
    let mut urls = provision["environment"]["REDLOCK_SERVERS"].as_str().unwrap().to_owned();
    let mut servers = Vec::new();

    for (name, service) in services.iter().filter(|(name, _)| name.starts_with("locks-")) {
        assert_eq!(service["working_dir"], data_dir());
        assert!(words(&service["volumes"]).contains(&&*format!("{name}:{}", data_dir())), "{name}");
        assert!(
            words(&service["volumes"]).contains(&"./users.acl:/etc/redis/users.acl:ro"),
            "{name}"
        );
        let server = start(&words(&service["command"])).await;
        assert!(urls.contains(&format!("@{name}")), "{name} is not in {urls}");
        urls = urls.replace(&format!("@{name}"), &format!("@127.0.0.1:{}", server.port()));
        servers.push(server);
    }

    assert_eq!(servers.len(), 3);

    let redlock = async |arguments: &[&str]| {
        let mut redlock = Command::from(clean_command(env!("CARGO_BIN_EXE_redlock")));
        let environment = provision["environment"].as_object().unwrap();
        redlock.envs(environment.iter().map(|(name, value)| (name, value.as_str().unwrap())));
        redlock.args(["--server-deadline", "2s"]).args(arguments).env("REDLOCK_SERVERS", &urls);
        // Each run gives the servers only 2 seconds for the first connection.
        eventually(HANG, "the command to succeed", async || {
            let output = redlock.output().await.unwrap();
            let [stdout, stderr] =
                [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
            if output.status.success() { Ok(stdout) } else { Err(stderr) }
        })
        .await
    };
    let answer = redlock(&words(&provision["command"])).await;

    assert!(answer.contains("the servers are new, and vote now"), "{answer}");
    redlock(&["run", "order:42", "--", "true"]).await;
}

#[test]
fn the_docker_image_is_built_with_the_minimum_rust_version() {
    let image = format!("FROM rust:{}-slim", env!("CARGO_PKG_RUST_VERSION"));
    assert!(DOCKERFILE.contains(&image), "{image}");
}

#[test]
fn the_docker_image_is_built_from_this_checkout() {
    let compose: Value = serde_saphyr::from_str(COMPOSE).unwrap();
    let build = &compose["services"]["provision"]["build"];
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));

    let context = package.join("../../deploy/docker").join(build["context"].as_str().unwrap());
    let dockerfile = context.join(build["dockerfile"].as_str().unwrap());

    assert_eq!(std::fs::read_to_string(dockerfile).unwrap(), DOCKERFILE);
    let (_, arguments) = DOCKERFILE.split_once("cargo install --path ").unwrap();
    let installed = context.join(arguments.split(' ').next().unwrap());
    assert_eq!(installed.canonicalize().unwrap(), package.canonicalize().unwrap());
}

fn find<'d>(documents: &'d [Value], kind: &str) -> &'d Value {
    documents.iter().find(|document| document["kind"] == kind).expect(kind)
}

/// A readiness probe that runs beside a server, as in its container.
struct Probe<'c> {
    command: Vec<&'c str>,
    /// Has a `valkey-cli` that uses the port of the server.
    programs: tempfile::TempDir,
}

impl<'c> Probe<'c> {
    fn of(server: &RedisServer, container: &'c Value) -> Self {
        let programs = tempfile::tempdir().unwrap();
        let client = programs.path().join("valkey-cli");
        let port = server.port();
        let text = format!("#!/bin/sh\nPATH=${{PATH#*:}}\nexec valkey-cli -p {port} \"$@\"\n");
        std::fs::write(&client, text).unwrap();
        std::fs::set_permissions(&client, PermissionsExt::from_mode(0o755)).unwrap();
        Self { command: words(&container["readinessProbe"]["exec"]["command"]), programs }
    }

    async fn is_ready(&self) -> bool {
        let path = std::env::var("PATH").unwrap();
        let mut probe = Command::from(clean_command(self.command[0]));
        probe.args(&self.command[1..]).env("REDISCLI_AUTH", "change-me");
        probe.env("PATH", format!("{}:{path}", self.programs.path().display()));
        probe.status().await.unwrap().success()
    }
}

/// Replaces the pods like the controller of a `StatefulSet`: from the last to the first, each as
/// soon as the one before it is ready. With `podManagementPolicy: Parallel`, the controller may
/// ignore `minReadySeconds`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_update_of_the_kubernetes_manifest_interrupts_no_lock() {
    needs(Optional::Valkey);

    let manifest = KUBERNETES.replace("{{prefix}}", "locks:");
    let documents: Vec<Value> = serde_saphyr::from_multiple(&manifest).unwrap();
    let set = &find(&documents, "StatefulSet")["spec"];
    let container = &set["template"]["spec"]["containers"][0];
    let mounts = container["volumeMounts"].as_array().unwrap();
    assert!(mounts.iter().any(|mount| mount["mountPath"] == data_dir()), "{mounts:?}");

    let mut servers = Vec::new();
    for _ in 0..set["replicas"].as_u64().unwrap() {
        servers.push(start(&words(&container["command"])).await);
    }
    let probes: Vec<_> = servers.iter().map(|server| Probe::of(server, container)).collect();
    assert!(!probes[0].is_ready().await, "a new server does not vote");

    let redlock = Redlock::new(settings(&servers));
    assert_eq!(provision(&redlock).await, Provisioned::New);

    let began = Instant::now();
    assert_eq!(join_all(probes.iter().map(Probe::is_ready)).await, [true; 3]);
    assert!(
        began.elapsed() >= Duration::from_secs(2),
        "leases need time to reach a server that votes again"
    );

    let (over, is_over) = watch::channel(false);
    let load = tokio::spawn(async move {
        let mut is_late = false;
        while !*is_over.borrow() {
            let began = Instant::now();
            match redlock.try_lock("order:42").await {
                Ok(guard) => drop(guard.release().await),
                // The machine stood still for longer than a server has to answer.
                Err(_) if began.elapsed() >= SERVER_DEADLINE && !replace(&mut is_late, true) => {}
                Err(error) => panic!("a lock at any time: {error}"),
            }
            sleep(Duration::from_millis(2)).await;
        }
    });

    for (server, probe) in servers.iter().zip(&probes).rev() {
        let began = Instant::now();
        server.restart().await;
        let is_ready = probe.is_ready().await;
        assert!(!is_ready || began.elapsed() >= MAX_TTL, "a restarted server is in quarantine");
        eventually(HANG, "the server to be ready", async || probe.is_ready().await).await;
    }
    over.send_replace(true);
    load.await.unwrap();
}

#[test]
fn the_service_and_the_disruption_budget_select_the_pods_of_the_kubernetes_manifest() {
    let documents: Vec<Value> = serde_saphyr::from_multiple(KUBERNETES).unwrap();
    let [service, budget, set] =
        ["Service", "PodDisruptionBudget", "StatefulSet"].map(|kind| find(&documents, kind));

    let labels = &set["spec"]["template"]["metadata"]["labels"];

    assert_eq!(&service["spec"]["selector"], labels);
    assert_eq!(&budget["spec"]["selector"]["matchLabels"], labels);
    assert_eq!(&set["spec"]["selector"]["matchLabels"], labels);
    assert_eq!(set["spec"]["serviceName"], service["metadata"]["name"]);
}

#[tokio::test]
async fn a_server_that_the_package_of_debian_starts_grants_locks() {
    let server = [start(&DEBIAN.split(' ').collect::<Vec<_>>()).await];
    let redlock = Redlock::new(settings(&server));
    assert_eq!(provision(&redlock).await, Provisioned::New);
    redlock.try_lock("order:42").await.unwrap().release().await;
    // The package creates this folder.
    assert_eq!(data_dir(), "/var/lib/redis");
}
