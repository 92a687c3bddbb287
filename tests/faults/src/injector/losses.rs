//! Faults that delete the data of a server, replace it, or change its replication id.

use std::process::Stdio;
use std::time::Duration;

use redis::RedisResult;
use redlock_tests::{RedisServer, clean_command};
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::{AHEAD, BRIEF, SYNC, Scene, TORN, until};
use crate::{Fault, Kind, counter_losses};

impl Scene {
    pub(crate) async fn lose_data(&self, fault: &Fault) -> RedisResult<()> {
        match fault.kind {
            Kind::Failback => self.fail_back(fault).await,
            Kind::FlushUnderWork => self.flush_under_work(fault).await,
            Kind::Evict => Box::pin(self.evict(fault)).await,
            Kind::RestartUnnoticed => self.restart_unnoticed(fault).await,
            Kind::MovedName => self.move_name(fault).await,
            Kind::OneName | Kind::RenameCounters => Box::pin(self.lose_unnoticed(fault)).await,
            // Boxed, because the future is large.
            _ => Box::pin(self.losing(fault.server, self.delete_data(fault))).await,
        }
    }

    /// Records the loss for the time of `loss`.
    pub(super) async fn losing<T>(&self, server: usize, loss: impl Future<Output = T>) -> T {
        self.counter_losses.begins_to_lose(server);
        let lost = loss.await;
        self.counter_losses.has_lost(server);
        lost
    }

    /// Injects a loss that votes may not reveal. The quarantine then begins when a process connects
    /// again or reads the state of the server, which a process that locks does once in each TTL.
    async fn lose_unnoticed(&self, fault: &Fault) -> RedisResult<()> {
        self.counter_losses.begins_to_lose(fault.server);
        let lost = self.delete_data(fault).await;
        self.counter_losses.has_lost_unnoticed(fault.server, self.ttl + BRIEF);
        lost
    }

    async fn delete_data(&self, fault: &Fault) -> RedisResult<()> {
        let server = &self.fleet[fault.server];
        match fault.kind {
            Kind::Kill => {
                server.restart().await;
                Ok(())
            }
            Kind::Flush => flush(server).await,
            Kind::OneName => {
                self.network.lead_to(fault, &[server, &self.spares[fault.server]]).await;
                sleep(fault.lasts).await;
                self.network.lead_to(fault, &[server]).await;
                Ok(())
            }
            Kind::Torn => tear(server, fault).await,
            Kind::RenameCounters => rename_or_delete(server, fault).await,
            Kind::Clock => {
                server.set_clock(AHEAD[fault.delay.subsec_micros() as usize % AHEAD.len()]);
                sleep(fault.lasts).await;
                server.set_clock(0);
                Ok(())
            }
            _ => self.promote(fault.server).await,
        }
    }

    /// The server copies the data of the next one, and becomes independent again even if the copy
    /// was not complete in time.
    async fn promote(&self, server: usize) -> RedisResult<()> {
        let next = (server + 1) % self.fleet.len();
        let server = &self.fleet[server];
        let primary = &self.fleet[next];
        let followed = self.attach(server, next, primary, BRIEF).await;
        become_independent(server).await?;
        self.delete_copied_cache(server).await?;
        followed
    }

    /// The replica of the server is promoted. Later the server copies its data and becomes the
    /// primary again.
    async fn fail_back(&self, fault: &Fault) -> RedisResult<()> {
        let server = &self.fleet[fault.server];
        let spare = &self.spares[fault.server];
        self.attach(spare, fault.server, server, SYNC).await?;
        // If the server does not notice its new replication id, the checks have to find that.
        let _too_late = self.wait_for_vote(fault.server).await;
        become_independent(spare).await?;
        sleep(fault.lasts).await;
        let take_over = async {
            let followed = follow(server, spare, SYNC).await;
            become_independent(server).await?;
            followed
        };
        self.losing(fault.server, take_over).await
    }

    /// Makes a server the replica of another one. The first replica since the start of a server
    /// changes its replication id, which counts as a loss.
    async fn attach(
        &self,
        replica: &RedisServer,
        server: usize,
        primary: &RedisServer,
        patience: Duration,
    ) -> RedisResult<()> {
        self.changing_id(server, primary, follow(replica, primary, patience)).await
    }

    /// Records a loss if `copy` gives the server its first replica.
    async fn changing_id(
        &self,
        server: usize,
        primary: &RedisServer,
        copy: impl Future<Output = RedisResult<()>>,
    ) -> RedisResult<()> {
        if has_no_backlog(primary).await? { self.losing(server, copy).await } else { copy.await }
    }

    /// A replica attaches for a moment, or a program copies the data, as backups do. Some servers
    /// then forget their backlog, which changes the replication id once more.
    pub(crate) async fn back_up(&self, fault: &Fault) -> RedisResult<()> {
        let server = &self.fleet[fault.server];
        let spare = &self.spares[fault.server];
        if fault.to_server {
            self.attach(spare, fault.server, server, SYNC).await?;
            become_independent(spare).await?;
        } else {
            self.changing_id(fault.server, server, copy(server)).await?;
        }
        if fault.delay.subsec_micros().is_multiple_of(2) {
            return Ok(());
        }
        self.losing(fault.server, forget_backlog(server)).await
    }

    /// Deletes the locks of a server while they are held, and again after some of them were
    /// renewed.
    async fn flush_under_work(&self, fault: &Fault) -> RedisResult<()> {
        let server = &self.fleet[fault.server];
        let is_locked = || async { server.try_keys().await.is_ok_and(|keys| !keys.is_empty()) };
        until(BRIEF, is_locked, "no lock was held").await?;
        self.losing(fault.server, flush(server)).await?;
        sleep(fault.lasts).await;
        self.losing(fault.server, flush(server)).await
    }

    /// Restarts a server that no client reaches until all locks of its previous run have ended.
    async fn restart_unnoticed(&self, fault: &Fault) -> RedisResult<()> {
        self.network.disconnect(fault).await;
        self.losing(fault.server, self.fleet[fault.server].restart()).await;
        sleep(fault.lasts).await;
        self.network.connect(fault);
        Ok(())
    }

    /// The name of a server leads to another one, and back. Each of them starts after the other one
    /// has stopped.
    async fn move_name(&self, fault: &Fault) -> RedisResult<()> {
        self.losing(fault.server, self.move_away(fault)).await;
        self.losing(fault.server, self.move_back(fault)).await;
        Ok(())
    }

    async fn move_away(&self, fault: &Fault) {
        let server = &self.fleet[fault.server];
        let spare = &self.spares[fault.server];
        server.kill();
        spare.restart().await;
        self.network.lead_all_to(fault, spare).await;
        if let Some(quarantine) = self.quarantine {
            let votes = || async { counter_losses::votes(spare).await.unwrap_or(false) };
            // It needs the counters of a majority for that. Otherwise the name moves back all the
            // same.
            let _too_late = until(quarantine, votes, "the other server did not vote").await;
        }
        sleep(fault.lasts).await;
    }

    async fn move_back(&self, fault: &Fault) {
        let server = &self.fleet[fault.server];
        let spare = &self.spares[fault.server];
        spare.kill();
        server.restart().await;
        self.network.lead_all_to(fault, server).await;
        spare.restart().await;
    }
}

/// Waits until a replica has the data of its primary.
async fn follow(
    replica: &RedisServer,
    primary: &RedisServer,
    patience: Duration,
) -> RedisResult<()> {
    replica.try_run::<()>(&format!("REPLICAOF 127.0.0.1 {}", primary.port())).await?;
    let is_up = || async {
        let info: RedisResult<String> = replica.try_run("INFO replication").await;
        info.is_ok_and(|info| info.contains("master_link_status:up"))
    };
    until(patience, is_up, "the replica got no data").await
}

async fn become_independent(server: &RedisServer) -> RedisResult<()> {
    server.try_run("REPLICAOF NO ONE").await
}

async fn flush(server: &RedisServer) -> RedisResult<()> {
    server.try_run("FLUSHALL").await
}

/// Waits until a server without replicas has forgotten its backlog.
async fn forget_backlog(server: &RedisServer) -> RedisResult<()> {
    server.try_run::<()>("CONFIG SET repl-backlog-ttl 1").await?;
    let is_forgotten = || async { has_no_backlog(server).await.unwrap_or(false) };
    let forgotten = until(SYNC, is_forgotten, "the server kept its backlog").await;
    server.try_run::<()>("CONFIG SET repl-backlog-ttl 3600").await?;
    forgotten
}

/// Whether the next replica changes the replication id.
async fn has_no_backlog(server: &RedisServer) -> RedisResult<bool> {
    let info: String = server.try_run("INFO replication").await?;
    Ok(info.contains("repl_backlog_active:0"))
}

/// Copies the data of a server to a file, as administrators do.
async fn copy(server: &RedisServer) -> RedisResult<()> {
    let folder = TempDir::new()?;
    let mut copy = Command::from(clean_command("redis-cli"));
    copy.arg("-p").arg(server.port().to_string()).arg("--rdb").arg(folder.path().join("dump.rdb"));
    let copied = copy.stdin(Stdio::null()).kill_on_drop(true).output();
    match timeout(SYNC, copied).await {
        Ok(Ok(copied)) if copied.status.success() => Ok(()),
        _ => Err((redis::ErrorKind::Io, "the data was not copied").into()),
    }
}

/// Renames or deletes the counters or the record of a server, as an administrator might.
async fn rename_or_delete(server: &RedisServer, fault: &Fault) -> RedisResult<()> {
    let choice = fault.delay.subsec_micros();
    let key = if choice & 1 == 0 { "{redlock}:fence" } else { "{redlock}:node" };
    if choice & 2 == 0 {
        return server.try_run(&format!("RENAME {key} {{redlock}}:renamed")).await;
    }
    match server.try_run::<u64>(&format!("DEL {key}")).await? {
        0 => Err((redis::ErrorKind::Io, "there was nothing to delete").into()),
        _ => Ok(()),
    }
}

/// The server persists its data for a while, and loses the last part of it.
async fn tear(server: &RedisServer, fault: &Fault) -> RedisResult<()> {
    server.try_run::<()>("CONFIG SET appendonly yes").await?;
    let is_begun = || async {
        let info: RedisResult<String> = server.try_run("INFO persistence").await;
        let is = |info: &str, what| info.contains(what);
        info.is_ok_and(|info| {
            is(&info, "aof_rewrite_in_progress:0") && is(&info, "aof_rewrite_scheduled:0")
        })
    };
    let begun = until(SYNC, is_begun, "the append-only file was not started in time").await;
    sleep(fault.lasts).await;
    let bytes = fault.delay.subsec_micros() % TORN;
    server.restart_torn(u64::from(bytes)).await;
    begun
}
