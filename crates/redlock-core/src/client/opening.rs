//! The steps of a new connection before the login, and their deadline.

use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::lookup::{Route, route};
use super::stream::Stream;
use crate::cause::{Cause, CauseKind};
use crate::config::{CheckedServer, Login, MAX_CONNECT_DEADLINE};

/// A stream to a server, and the login for it.
pub(crate) struct OpenedStream {
    /// The server at its present address.
    pub(crate) server: CheckedServer,
    pub(crate) login: Option<Login>,
    pub(super) stream: Stream,
    pub(crate) route: Route,
    /// The address of the route that has accepted the connection.
    pub(super) peer: Option<IpAddr>,
    pub(crate) time: ConnectTime,
}

impl OpenedStream {
    /// Connects first, so that no credentials are needed while the server is down.
    pub(super) async fn begin(server: CheckedServer, deadline: Duration) -> Result<Self, Cause> {
        let mut time = ConnectTime { whole: deadline, spent: Duration::ZERO };
        let route = route(&server).await?;
        let connecting = async { Ok(Stream::connect(&server, &route.addresses).await?) };
        let stream = time.limit(connecting).await?;
        let peer = stream.peer()?;
        let beginning_tls = async { Ok(stream.with_tls(&server).await?) };
        let stream = time.limit(beginning_tls).await.map_err(Cause::without_tls)?;
        let login = server.login().await.map_err(Cause::other)?;
        Ok(Self { server, login, stream, route, peer, time })
    }
}

/// The time budget for opening one connection. Waits for Sentinels, the resolver and a credentials
/// provider don't count, because they have their own deadlines.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectTime {
    whole: Duration,
    spent: Duration,
}

impl ConnectTime {
    /// The round trips that may follow a step, with some in reserve.
    const FURTHER_ROUND_TRIPS: u32 = 8;

    pub(crate) const fn spent(self) -> Duration {
        self.spent
    }

    /// Ends a step of connecting that takes longer than the time that is left. A step that took
    /// long shows that the server is there and far away, so the further steps get more time.
    pub(crate) async fn limit<T>(
        &mut self,
        step: impl Future<Output = Result<T, Cause>>,
    ) -> Result<T, Cause> {
        let begun = Instant::now();
        let done = timeout(self.whole.saturating_sub(self.spent), step).await;
        let took = begun.elapsed();
        let done = done.map_err(|_| {
            Cause::new(CauseKind::TimedOut, format!("no connection within {:?}", self.whole))
        });
        self.spent += took;
        let needed = self.spent + Self::FURTHER_ROUND_TRIPS * took;
        self.whole = self.whole.max(needed.min(MAX_CONNECT_DEADLINE));
        done?
    }
}
