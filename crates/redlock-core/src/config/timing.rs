//! The deadlines and waits that are derived from the `ttl` and `server_deadline` settings.
//!
//! | time | with the defaults | with `server_deadline` set to `d` |
//! |---|---|---|
//! | [`ttl_reserve`](Timing::ttl_reserve) | 50 ms | `d` |
//! | [`shortest_answer_deadline`](Timing::shortest_answer_deadline) | 500 ms | `d` |
//! | [`longest_answer_deadline`](Timing::longest_answer_deadline) | 1.25 s | `d` |
//! | [`wait_after_hang`](Timing::wait_after_hang) | 50 ms, or 500 ms for a single server | `d` |
//! | [`connect_deadline`](Timing::connect_deadline) | 1 s | 8 × `d` within 1 to 4 s, and at least `d` |
//! | [`startup_deadline`](Timing::startup_deadline) | 2 s | 2 × `connect_deadline` |
//! | [`attempt_deadline`](Timing::attempt_deadline) | 3.5 s | `connect_deadline` + 2 × `d` |
//! | [`round_limit`](Timing::round_limit) | 7 s | 2 × `connect_deadline` + 20 × `d` |
//! | [`election_margin`](Timing::election_margin) | 50 ms | `d` |
//! | [`full_queue_retry_after`](Timing::full_queue_retry_after) | 50 ms | `d` |
//!
//! Once the user sets `server_deadline`, all of these times follow the right column, even if the
//! value is the 500 ms that a server gets by default. The TTL of a single request changes none of
//! these times.

use std::time::Duration;

/// The bounds of the default [`Timing::ttl_reserve`].
const MIN_TTL_RESERVE: Duration = Duration::from_millis(5);
const MAX_TTL_RESERVE: Duration = Duration::from_millis(50);

/// The time that a nearby server has to answer by default. It allows for a lost packet, which TCP
/// retransmits after 200 ms at the earliest, and for the stall of a large Redis that begins to save
/// its data.
const DEFAULT_ANSWER_DEADLINE: Duration = Duration::from_millis(500);

/// The lower bound of [`Timing::connect_deadline`], which suits a nearby server.
const MIN_CONNECT_DEADLINE: Duration = Duration::from_secs(1);

/// The upper bound of [`Timing::connect_deadline`], which suits a distant server. Only a
/// `server_deadline` above this bound gives a connection more time.
pub(crate) const MAX_CONNECT_DEADLINE: Duration = Duration::from_secs(4);

/// The number of round trips that a new connection may need for TCP, TLS, authentication and the
/// server checks.
const ROUND_TRIPS_TO_OPEN: u32 = 8;

/// Computes the deadlines and waits that are derived from the `ttl` and `server_deadline` settings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    ttl_reserve: Duration,
    longest_answer_deadline: Duration,
}

impl Timing {
    /// `server_deadline` is `None` unless the user has set it.
    pub(super) fn new(ttl: Duration, server_deadline: Option<Duration>) -> Self {
        if let Some(deadline) = server_deadline {
            return Self { ttl_reserve: deadline, longest_answer_deadline: deadline };
        }
        let ttl_reserve = (ttl / 20).clamp(MIN_TTL_RESERVE, MAX_TTL_RESERVE);
        let longest_answer_deadline = (ttl / 8).max(ttl_reserve);
        Self { ttl_reserve, longest_answer_deadline }
    }

    /// The part of a TTL that is set aside for one round trip to the servers. Each TTL has to be
    /// longer than the clock drift plus twice this reserve, so that some validity is left after the
    /// acquisition. By default, the reserve is a twentieth of the configured TTL, clamped to
    /// between 5 ms and 50 ms. If the user has set `server_deadline`, the reserve equals that
    /// setting.
    ///
    /// The public getter [`Config::server_deadline`](super::Config::server_deadline) returns this
    /// reserve. Despite the getter's name, the default reserve is not the time that a server has to
    /// answer.
    pub(crate) fn ttl_reserve(self) -> Duration {
        self.ttl_reserve
    }

    /// The time that a nearby server has to answer a batch of commands.
    pub(crate) fn shortest_answer_deadline(self) -> Duration {
        DEFAULT_ANSWER_DEADLINE.clamp(self.ttl_reserve, self.longest_answer_deadline)
    }

    /// The longest time that a server has to answer. A server with a long round-trip time gets more
    /// time than a nearby one, up to this limit. By default the limit is an eighth of the TTL, so
    /// that a failed renewal can be repeated before the lease expires.
    pub(crate) fn longest_answer_deadline(self) -> Duration {
        self.longest_answer_deadline
    }

    /// The time that a simulated server has to answer. It does not grow with the round-trip time.
    #[cfg(feature = "test-util")]
    pub(crate) fn simulated_answer_deadline(self) -> Duration {
        self.ttl_reserve
    }

    /// The minimum time that commands wait for a new connection after their server has missed a
    /// deadline. If the group has other servers, the wait is short, because those servers can
    /// decide without the silent one.
    pub(crate) fn wait_after_hang(self, is_only_server: bool) -> Duration {
        if is_only_server { self.shortest_answer_deadline() } else { self.ttl_reserve }
    }

    /// The deadline for a new connection, which covers TCP, TLS, authentication and the server
    /// checks.
    pub(crate) fn connect_deadline(self) -> Duration {
        let round_trips = ROUND_TRIPS_TO_OPEN * self.ttl_reserve;
        let bounded = round_trips.clamp(MIN_CONNECT_DEADLINE, MAX_CONNECT_DEADLINE);
        // A connection never gets less time than a single answer.
        bounded.max(self.ttl_reserve)
    }

    /// How long `Redlock::connect` waits for servers that don't answer. The time is enough for two
    /// attempts to connect.
    pub(crate) fn startup_deadline(self) -> Duration {
        2 * self.connect_deadline()
    }

    /// The longest time that an attempt to lock a key takes, including a new connection.
    pub(crate) fn attempt_deadline(self) -> Duration {
        self.connect_deadline() + 2 * self.longest_answer_deadline
    }

    /// How long a caller waits at most for the votes of a round (one command sent to all servers of
    /// a group). This limit matters if the runtime that drives the connections is blocked, because
    /// no other deadline fires then. It leaves time for two attempts to connect, and for the
    /// commands that are queued ahead of the round's commands.
    pub(crate) fn round_limit(self) -> Duration {
        let queued_commands = (20 * self.ttl_reserve).max(4 * self.longest_answer_deadline);
        2 * self.connect_deadline() + queued_commands
    }

    /// The extra time that a leader waits after it steps down. It first pauses for the longest
    /// retry pause of the other candidates, and then for this margin. The margin lets the next
    /// attempts of the other candidates reach the servers before the former leader tries again.
    pub(crate) fn election_margin(self) -> Duration {
        self.ttl_reserve
    }

    /// The `retry_after` in the error of a request that is rejected because the key's wait queue is
    /// full. It applies only if the remaining TTL of the current lock is unknown.
    pub(crate) fn full_queue_retry_after(self) -> Duration {
        self.ttl_reserve
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    const fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Each row has the configured TTL, the configured `server_deadline`, and the expected times:
    /// `ttl_reserve`, `shortest_answer_deadline`, `longest_answer_deadline`, `connect_deadline`,
    /// `attempt_deadline` and `round_limit`. All values are in milliseconds.
    const TIMES: [(u64, Option<u64>, [u64; 6]); 15] = [
        (20, None, [5, 5, 5, 1_000, 1_010, 2_100]),
        (400, None, [20, 50, 50, 1_000, 1_100, 2_400]),
        (1_000, None, [50, 125, 125, 1_000, 1_250, 3_000]),
        (2_000, None, [50, 250, 250, 1_000, 1_500, 3_000]),
        (4_000, None, [50, 500, 500, 1_000, 2_000, 4_000]),
        (10_000, None, [50, 500, 1_250, 1_000, 3_500, 7_000]),
        (30_000, None, [50, 500, 3_750, 1_000, 8_500, 17_000]),
        (3_600_000, None, [50, 500, 450_000, 1_000, 901_000, 1_802_000]),
        (10_000, Some(1), [1, 1, 1, 1_000, 1_002, 2_020]),
        (10_000, Some(50), [50, 50, 50, 1_000, 1_100, 3_000]),
        (10_000, Some(125), [125, 125, 125, 1_000, 1_250, 4_500]),
        (10_000, Some(200), [200, 200, 200, 1_600, 2_000, 7_200]),
        (10_000, Some(500), [500, 500, 500, 4_000, 5_000, 18_000]),
        (10_000, Some(2_000), [2_000, 2_000, 2_000, 4_000, 8_000, 48_000]),
        (30_000, Some(6_000), [6_000, 6_000, 6_000, 6_000, 18_000, 132_000]),
    ];

    #[test]
    fn each_time_follows_from_the_ttl_and_the_server_deadline() {
        for (ttl, server_deadline, expected) in TIMES {
            let mut builder =
                Config::servers(["redis://a"]).key_prefix("").ttl(millis(ttl)).max_ttl(millis(ttl));
            if let Some(deadline) = server_deadline {
                builder = builder.server_deadline(millis(deadline));
            }
            let config = builder.build().unwrap();
            let timing = config.timing;
            let [reserve, shortest, longest, connect, attempt, round] = expected.map(millis);
            let times = [
                ("Config::server_deadline", config.server_deadline(), reserve),
                ("ttl_reserve", timing.ttl_reserve(), reserve),
                ("shortest_answer_deadline", timing.shortest_answer_deadline(), shortest),
                ("longest_answer_deadline", timing.longest_answer_deadline(), longest),
                ("wait_after_hang of one server", timing.wait_after_hang(true), shortest),
                ("wait_after_hang in a group", timing.wait_after_hang(false), reserve),
                ("connect_deadline", timing.connect_deadline(), connect),
                ("startup_deadline", timing.startup_deadline(), 2 * connect),
                ("attempt_deadline", timing.attempt_deadline(), attempt),
                ("round_limit", timing.round_limit(), round),
                ("election_margin", timing.election_margin(), reserve),
                ("full_queue_retry_after", timing.full_queue_retry_after(), reserve),
                #[cfg(feature = "test-util")]
                ("simulated_answer_deadline", timing.simulated_answer_deadline(), reserve),
            ];

            for (name, time, expected) in times {
                assert_eq!(time, expected, "{name} of {ttl} ms and {server_deadline:?}");
            }
        }
    }

    #[test]
    fn the_shortest_ttl_of_a_request_is_104_ms_unless_a_server_deadline_is_set() {
        let default = Config::servers(["redis://a"]).key_prefix("");
        let written_down = default.clone().server_deadline(millis(500));
        for (builder, shortest) in [(default, 104), (written_down, 1_013)] {
            let config = builder.build().unwrap();
            assert!(config.usable_ttl(millis(shortest)).is_ok());
            assert!(config.usable_ttl(millis(shortest - 1)).is_err());
        }
    }
}
