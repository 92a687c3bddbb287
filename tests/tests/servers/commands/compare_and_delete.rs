//! Releases use the compare-and-delete command of a server if it has one, and the script otherwise.
//!
//! The locks are not renewed, because the standby would add its own connections and commands.

use redlock_core::Redlock;
use redlock_core::locks::{Released, Token};
use redlock_tests::{
    Command, FakeServer, Fleet, HANG, Reply, all_answer, eventually, plain_config,
};

const COMPARE_AND_DELETE: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then \
                                  return redis.call('del', KEYS[1]) else return 0 end";

/// The commands that a newer server offers, simulated on the installed one.
#[derive(Clone, Copy)]
struct Offers {
    delex: bool,
    delifeq: bool,
}

fn compare_and_delete(key: &str, token: &str) -> Reply {
    Reply::Run(["EVAL", COMPARE_AND_DELETE, "1", key, token].map(str::to_owned).into())
}

impl Offers {
    const DELEX: Self = Self { delex: true, delifeq: false };
    const DELIFEQ: Self = Self { delex: false, delifeq: true };
    const BOTH: Self = Self { delex: true, delifeq: true };
    /// Only the commands of the installed server.
    const NEITHER: Self = Self { delex: false, delifeq: false };

    fn answer(self, command: &Command) -> Option<Reply> {
        match (command.name().as_str(), command.args()) {
            ("COMMAND", [info, names @ ..]) if info.eq_ignore_ascii_case("INFO") => {
                let details = |name: &String| match name.as_str() {
                    "DELEX" if self.delex => Self::details("delex", -2),
                    "DELIFEQ" if self.delifeq => Self::details("delifeq", 3),
                    _ => Reply::Nil,
                };
                Some(Reply::Array(names.iter().map(details).collect()))
            }
            ("DELEX", [key, condition, token]) if self.delex && condition == "IFEQ" => {
                Some(compare_and_delete(key, token))
            }
            ("DELIFEQ", [key, token]) if self.delifeq => Some(compare_and_delete(key, token)),
            _ => None,
        }
    }

    fn details(name: &str, arity: i64) -> Reply {
        let flags = Reply::Array(vec![Reply::Simple("write".into()), Reply::Simple("fast".into())]);
        let key = Reply::Int(1);
        Reply::Array(vec![
            Reply::Bulk(name.into()),
            Reply::Int(arity),
            flags,
            key.clone(),
            key.clone(),
            key,
        ])
    }

    fn on(self, fleet: &Fleet) -> Vec<FakeServer> {
        let on = |server| FakeServer::in_front_of(server, move |command| self.answer(command));
        fleet.iter().map(on).collect()
    }
}

/// A client that is connected to all servers.
async fn redlock(servers: impl IntoIterator<Item = String>) -> Redlock {
    let config = plain_config(servers).label("native");
    let redlock = Redlock::new(config.build().unwrap());
    all_answer(&redlock).await;
    redlock
}

/// The commands that each server receives during the release of a lock.
async fn commands_of_a_release(fleet: &Fleet, fakes: &[FakeServer]) -> Vec<Vec<String>> {
    let redlock = redlock(fakes.iter().map(FakeServer::url)).await;
    let guard = redlock.lock("order").renew(false).await.unwrap();
    eventually(HANG, "every vote", async || fleet.total_keys().await == fleet.len()).await;
    let before: Vec<_> = fakes.iter().map(|fake| fake.commands().len()).collect();
    assert_eq!(guard.release().await, Released::Released);
    fleet.eventually_empty(HANG).await;
    fakes.iter().zip(before).map(|(fake, before)| fake.commands().split_off(before)).collect()
}

#[tokio::test]
async fn a_release_uses_delex_if_the_server_has_it() {
    let fleet = Fleet::start(3).await;
    let commands = commands_of_a_release(&fleet, &Offers::DELEX.on(&fleet)).await;
    assert_eq!(commands, [["DELEX"], ["DELEX"], ["DELEX"]]);
}

#[tokio::test]
async fn a_release_uses_delifeq_if_the_server_has_it() {
    let fleet = Fleet::start(3).await;
    let commands = commands_of_a_release(&fleet, &Offers::DELIFEQ.on(&fleet)).await;
    assert_eq!(commands, [["DELIFEQ"], ["DELIFEQ"], ["DELIFEQ"]]);
}

#[tokio::test]
async fn a_release_uses_delex_if_the_server_has_delex_and_delifeq() {
    let fleet = Fleet::start(3).await;
    let commands = commands_of_a_release(&fleet, &Offers::BOTH.on(&fleet)).await;
    assert_eq!(commands, [["DELEX"], ["DELEX"], ["DELEX"]]);
}

#[tokio::test]
async fn a_release_uses_the_script_if_the_server_has_neither_delex_nor_delifeq() {
    let fleet = Fleet::start(3).await;
    let commands = commands_of_a_release(&fleet, &Offers::NEITHER.on(&fleet)).await;
    assert_eq!(commands, [["EVALSHA"], ["EVALSHA"], ["EVALSHA"]]);
}

#[tokio::test]
async fn a_release_uses_the_command_that_each_server_has() {
    let fleet = Fleet::start(3).await;
    let fakes = [
        FakeServer::in_front_of(&fleet[0], |command| Offers::DELEX.answer(command)),
        FakeServer::in_front_of(&fleet[1], |command| Offers::DELIFEQ.answer(command)),
        FakeServer::in_front_of(&fleet[2], |command| Offers::NEITHER.answer(command)),
    ];
    let commands = commands_of_a_release(&fleet, &fakes).await;
    assert_eq!(commands, [["DELEX"], ["DELIFEQ"], ["EVALSHA"]]);
}

#[tokio::test]
async fn a_release_uses_the_script_if_delex_is_forbidden_or_behaves_differently() {
    for strange in [
        Reply::Error("NOPERM this user has no permissions to run the 'delex' command".into()),
        Reply::Error("ERR wrong number of arguments for 'delex' command".into()),
        Reply::Ok,
        Reply::Nil,
        Reply::Int(1),
    ] {
        let fleet = Fleet::start(3).await;
        let on = |server| {
            let strange = strange.clone();
            FakeServer::in_front_of(server, move |command| match command.name().as_str() {
                "DELEX" => Some(strange.clone()),
                _ => Offers::DELEX.answer(command),
            })
        };
        let fakes: Vec<_> = fleet.iter().map(on).collect();

        let commands = commands_of_a_release(&fleet, &fakes).await;

        assert_eq!(commands, [["EVALSHA"], ["EVALSHA"], ["EVALSHA"]], "{strange:?}");
    }
}

#[tokio::test]
async fn a_release_uses_the_script_if_the_user_may_not_list_commands() {
    let fleet = Fleet::start(3).await;
    let on = |server| {
        FakeServer::in_front_of(server, |command| match command.name().as_str() {
            "COMMAND" => Some(Reply::Error("NOPERM this user has no permissions".into())),
            _ => Offers::BOTH.answer(command),
        })
    };
    let fakes: Vec<_> = fleet.iter().map(on).collect();

    let commands = commands_of_a_release(&fleet, &fakes).await;

    assert_eq!(commands, [["EVALSHA"], ["EVALSHA"], ["EVALSHA"]]);
}

#[tokio::test]
async fn a_native_release_with_a_wrong_token_keeps_the_lock_and_reports_its_holder() {
    for offers in [Offers::DELEX, Offers::DELIFEQ] {
        let fleet = Fleet::start(3).await;
        let fakes = offers.on(&fleet);
        let here = redlock(fakes.iter().map(FakeServer::url)).await;
        let there = redlock(fleet.urls()).await;
        let guard = there.lock("order").renew(false).label("there").await.unwrap();
        eventually(HANG, "every vote", async || fleet.total_keys().await == 3).await;

        let other: Token = "other:00112233445566778899aabbccddeeff".parse().unwrap();
        assert_eq!(here.unlock("order", &other).await.unwrap(), Released::AlreadyExpired);
        let error = here.try_lock("order").renew(false).await.unwrap_err();
        assert_eq!(error.holder(), Some("there"), "{error}");
        assert_eq!(fleet.total_keys().await, 3);
        // The owner of the token can release the lock with any command.
        assert_eq!(here.unlock("order", guard.token()).await.unwrap(), Released::Released);
        fleet.eventually_empty(HANG).await;
    }
}

#[tokio::test]
async fn background_releases_and_cancelled_acquisitions_use_the_native_command() {
    let fleet = Fleet::start(3).await;
    let fakes = Offers::DELIFEQ.on(&fleet);
    let redlock = redlock(fakes.iter().map(FakeServer::url)).await;

    let before: Vec<_> = fakes.iter().map(|fake| fake.commands().len()).collect();
    for _ in 0..20 {
        drop(redlock.try_lock("order").renew(false).await.unwrap());
        let cancelled = redlock.lock("order").renew(false).into_future();
        assert!(futures_util::FutureExt::now_or_never(cancelled).is_none());
    }

    assert_eq!(redlock.shutdown(HANG).await.unreleased, 0);
    fleet.eventually_empty(HANG).await;

    for (fake, before) in fakes.iter().zip(before) {
        let commands = fake.commands().split_off(before);
        let count = |name: &str| commands.iter().filter(|command| *command == name).count();

        // A release that is sent with the next acquisition is a single call.
        let together = count("EVAL");
        let alone = count("SET");
        let released = count("DELIFEQ");

        assert_eq!(alone + together, 40);
        assert_eq!(released + together, 40);
        assert_eq!(count("EVALSHA"), 0);
    }
}
