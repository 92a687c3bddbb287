//! Guides to locks without HTTP, in reading order.
//!
//! **Start**
//!
//! - [The default mode](crate::guide::default_mode): why a restart of Redis gives no lock a second
//!   holder, and what that costs
//!
//! **Use**
//!
//! - [Time to live, waiting and renewal](crate::guide::timing): how long a request waits for a
//!   lock, and holds it
//! - [Other kinds of locks](crate::guide::sharing): permits, readers and writers, several keys,
//!   passing a lock on
//! - [Scheduled jobs](crate::guide::scheduled_jobs): one run for each time slot, on any instance
//! - [Leader election](crate::guide::leader_election): work that runs in one process all the time
//! - [Testing](crate::guide::testing): locks in memory, skipped time and outages
//! - [Coming from another library](crate::guide::migration): changing one service at a time
//!
//! **Operate**
//!
//! - [One server](crate::guide::one_server): the URL, the key prefix, restarts and a health check
//! - [Failovers](crate::guide::failovers): replicas behind one address, Sentinel and clusters
//! - [A server that evicts keys](crate::guide::eviction): locks on a full cache
//! - [Managed services](crate::guide::services): the mode and the settings for each provider
//! - [Running the servers](crate::guide::servers): settings, permissions, downtimes and how to wait
//!   them out, monitoring and TLS
//! - [Moving locks](crate::guide::resharding): to other servers, while the services run
//!
//! Guides to locks in a web service are in the `tower-redlock` crate.

// Links from one guide to another are defined here for rustdoc, and at the end of each file for a
// repository browser. The first definition of a link applies.

/// [downtime]: crate::guide::servers#downtime
/// [eviction]: crate::guide::eviction
/// [name]: crate::guide::failovers
/// [persistence]: crate::guide::servers#persistence
/// [servers]: crate::guide::servers
/// [services]: crate::guide::services
/// [timing]: crate::guide::timing#renewal
/// [capacity]: crate::guide::servers#waiting-out-the-pause
/// [changes]: crate::guide::servers#changing-the-servers
/// [growing]: crate::guide::resharding#from-one-server-to-three
#[doc = include_str!("default_mode.md")]
///
/// ## In the API
///
/// [`Safety`](crate::config::Safety), [`ConfigBuilder::max_ttl`](crate::config::ConfigBuilder::max_ttl),
/// [`fencing`](crate::fencing).
pub mod default_mode {}

/// [jobs]: crate::guide::scheduled_jobs
/// [leader]: crate::guide::leader_election#blocking-work
/// [quarantine]: crate::guide::default_mode
#[doc = include_str!("timing.md")]
///
/// ## In the API
///
/// [`LockRequest`](crate::LockRequest), [`Lease`](crate::Lease), [`fencing`](crate::fencing).
pub mod timing {}

/// [waiting]: crate::guide::timing#waiting
#[doc = include_str!("sharing.md")]
///
/// ## In the API
///
/// [`LockRequest::permits`](crate::LockRequest::permits),
/// [`LockRequest::read`](crate::LockRequest::read),
/// [`LockRequest::write`](crate::LockRequest::write),
/// [`Redlock::lock_all`](crate::Redlock::lock_all), [`Guards`](crate::Guards),
/// [`Guard::into_token`](crate::Guard::into_token),
/// [`Redlock::adopt`](crate::Redlock::adopt).
pub mod sharing {}

/// [end]: crate::guide::timing#the-end-of-the-process
/// [eviction]: crate::guide::eviction
/// [name]: crate::guide::failovers#a-host-name-that-follows-the-primary
/// [quarantine]: crate::guide::default_mode
#[doc = include_str!("scheduled_jobs.md")]
///
/// ## In the API
///
/// [`LockRequest::min_hold`](crate::LockRequest::min_hold),
/// [`LockRequest::server_wait`](crate::LockRequest::server_wait),
/// [`LockRequest::run`](crate::LockRequest::run),
/// [`Redlock::finish_jobs`](crate::Redlock::finish_jobs),
/// [`Released::Deferred`](crate::locks::Released::Deferred).
pub mod scheduled_jobs {}

/// [fencing]: crate::fencing
/// [quarantine]: crate::guide::default_mode
#[doc = include_str!("leader_election.md")]
///
/// ## In the API
///
/// [`Redlock::election`](crate::Redlock::election), [`Election`](crate::election::Election),
/// [`Term`](crate::election::Term),
/// [`Leadership`](crate::election::Leadership).
pub mod leader_election {}

/// [quarantine]: crate::guide::default_mode
#[doc = include_str!("testing.md")]
///
/// ## In the API
///
/// [`Redlock::in_memory`](crate::Redlock::in_memory), [`TokioClock`](crate::clock::TokioClock), and the
/// `testing` module of the `test-util` feature.
pub mod testing {}

/// [cluster]: crate::guide::failovers#redis-cluster-and-valkey-cluster
/// [groups]: crate::Config::cluster
/// [quarantine]: crate::guide::default_mode
/// [changes]: crate::guide::servers#changing-the-servers
#[doc = include_str!("migration.md")]
///
/// ## In the API
///
/// [`Redlock`](crate::Redlock), [`Config`](crate::Config), [`RingScheme`](crate::config::RingScheme).
pub mod migration {}

/// [changes]: crate::guide::servers#changing-the-servers
/// [cut-off]: crate::guide::failovers#a-primary-that-is-cut-off
/// [eviction]: crate::guide::eviction
/// [failovers]: crate::guide::failovers
/// [growing]: crate::guide::resharding#from-one-server-to-three
/// [passwords]: crate::guide::servers#passwords-and-tokens-that-change
/// [quarantine]: crate::guide::default_mode
/// [services]: crate::guide::services
/// [times]: crate::guide::servers#downtime
/// [tls]: crate::guide::servers#tls
/// [cheaper]: crate::guide::default_mode#making-the-quarantine-cheaper
/// [cluster]: crate::guide::failovers#redis-cluster-and-valkey-cluster
/// [sentinel]: crate::guide::failovers#sentinel
/// [wait]: crate::guide::servers#waiting-out-the-pause
#[doc = include_str!("one_server.md")]
///
/// ## In the API
///
/// [`ConfigBuilder::max_ttl`](crate::config::ConfigBuilder::max_ttl),
/// [`ConfigBuilder::durable`](crate::config::ConfigBuilder::durable), [`Safety`](crate::config::Safety),
/// [`Redlock::ready`](crate::Redlock::ready).
pub mod one_server {}

/// [changes]: crate::guide::servers#changing-the-servers
/// [downtime]: crate::guide::servers#downtime
/// [growing]: crate::guide::resharding#from-one-server-to-three
/// [permissions]: crate::guide::servers#permissions
/// [quarantine]: crate::guide::default_mode
/// [capacity]: crate::guide::servers#waiting-out-the-pause
#[doc = include_str!("failovers.md")]
///
/// ## In the API
///
/// [Host names](crate::config::Server#host-names), [`Server::sentinel`](crate::config::Server::sentinel),
/// [clusters](crate::config::Server#redis-cluster).
pub mod failovers {}

/// [jobs]: crate::guide::scheduled_jobs#guarantees
/// [persistence]: crate::guide::servers#persistence
/// [quarantine]: crate::guide::default_mode
#[doc = include_str!("eviction.md")]
pub mod eviction {}

/// [eviction]: crate::guide::eviction
/// [fixed]: crate::guide::failovers#a-fixed-address
/// [name]: crate::guide::failovers#a-host-name-that-follows-the-primary
/// [permissions]: crate::guide::servers#permissions
/// [plain]: crate::guide::default_mode#the-plain-mode
/// [policy]: crate::guide::eviction#changing-the-policy
/// [sentinel]: crate::guide::failovers#sentinel
#[doc = include_str!("services.md")]
pub mod services {}

/// [cut-off]: crate::guide::failovers#a-primary-that-is-cut-off
/// [eviction]: crate::guide::eviction
/// [growing]: crate::guide::resharding#from-one-server-to-three
/// [naming]: crate::guide::resharding#naming-groups
/// [one]: crate::guide::one_server
/// [quarantine]: crate::guide::default_mode
/// [resharding]: crate::guide::resharding#more-or-fewer-groups
/// [durable]: crate::guide::eviction#with-durable
/// [fixed]: crate::guide::failovers#a-fixed-address
/// [capacity]: crate::guide::servers#waiting-out-the-pause
/// [name]: crate::guide::failovers#a-host-name-that-follows-the-primary
#[doc = include_str!("servers.md")]
///
/// ## In the API
///
/// [Configuration files](crate::Config#configuration-files),
/// [`Config::cluster`](crate::Config::cluster),
/// [`ConfigBuilder`](crate::config::ConfigBuilder), [`ServerCheck`](crate::config::ServerCheck),
/// [`Server::credentials`](crate::config::Server::credentials),
/// [`Redlock::ready`](crate::Redlock::ready),
/// [`Redlock::health`](crate::Redlock::health).
pub mod servers {}

/// [servers]: crate::guide::servers
#[doc = include_str!("resharding.md")]
///
/// ## In the API
///
/// [`ConfigBuilder::previous`](crate::config::ConfigBuilder::previous),
/// [`ConfigBuilder::epoch`](crate::config::ConfigBuilder::epoch),
/// [`Redlock::finish_resharding`](crate::Redlock::finish_resharding).
pub mod resharding {}
