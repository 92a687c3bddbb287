//! Every released path of both libraries still compiles. The test is this file: it fails when it is
//! built.
//!
//! The listings in `public-api.txt` lack the paths that rustdoc hides. Add to these lists, and
//! never remove a name.
#![allow(unused_imports, deprecated)]

const _: () = {
    use redlock_core::{
        CauseKind, CheckPolicy, Clock, Closed, Config, ConfigBuilder, ConfigError, Credentials,
        Election, ErrorKind, FenceBasis, FencingToken, Group, GroupHealth, Guard, Guards, HeldKey,
        Inspection, IntoKey, InvalidKey, InvalidToken, Key, Leadership, Lease, LeaseState,
        LockError, LockRequest, LostReason, Moment, Provisioned, Redlock, Released, RingScheme,
        Role, Safety, Server, ServerAnswer, ServerCheck, ServerReport, SystemClock, Term, Token,
        TokioClock, WaitingKey, WakeUp, fencing, guide, testing,
    };
};

const _: () = {
    use redlock_core::fencing::{FENCED_HSET, FenceBasis, FencingToken};
};

const _: () = {
    use redlock_core::guide::{
        default_mode, leader_election, migration, one_server, resharding, scheduled_jobs, servers,
        services, sharing, testing, timing,
    };
};

const _: () = {
    use redlock_core::testing::{Checker, Cluster, Hold, SimulatedServer, Violation};
};

const _: () = {
    use tower_redlock::{
        Detached, Disconnect, Exclusive, FenceLayer, FenceService, FenceStore, Hold, IntoRedlock,
        IntoResourceKey, KeyRejection, LockAccess, LockLost, LockResource, LockScope, Locked,
        LockedRejection, Lost, MemoryFences, OnUnavailable, Permits, Read, ReadBodyLayer,
        ReadBodyService, RedlockLayer, RedlockService, Rejection, RejectionKind, RejectionResponse,
        ResponseBody, RetryAfter, WholeBody, Write, client, delegate_lock_resource, fencing, guide,
        idempotency, key, redlock_core,
    };
};

#[cfg(feature = "serve")]
const _: () = {
    use tower_redlock::{Serve, serve, stop_signal};
};

const _: () = {
    use tower_redlock::client::{
        IdempotencyKey, ResponseBody, RetryError, RetryLayer, RetryService, Tries,
    };
};

const _: () = {
    use tower_redlock::fencing::{
        FenceLayer, FenceService, FenceStore, HEADER, MemoryFences, token,
    };
};

const _: () = {
    use tower_redlock::guide::{
        client, grpc, interrupted_requests, keys, monitoring, overload, payment_apis, placement,
        recipes, redis_records, testing, webhooks, without_caller,
    };
};

const _: () = {
    use tower_redlock::idempotency::{
        Admission, Attempt, Begun, BufferedBody, CREDENTIAL_HEADERS, EXPIRES_IN, Entry, EventId,
        Existing, Fingerprint, HEADER, IdempotencyLayer, IdempotencyService, InvalidRecordId,
        LockedAttempt, MemoryRecords, PendingRecord, REPLAYED, Record, RecordId, RecordStore,
        Recovery, ResponseBody, Unfinished, WorkGuard, WriteResult, key,
    };
};

#[cfg(feature = "bb8-redis")]
const _: () = {
    use tower_redlock::idempotency::RedisRecords;
};

#[cfg(feature = "sql")]
const _: () = {
    use tower_redlock::idempotency::{RecordConnection, RecordPool, SaveError, SqlRecords};
};

const _: () = {
    use tower_redlock::key::{
        IntoResourceKey, KeyRejection, header, method_and_path, normalized_path, of_tenant, path,
        path_params, prefixed,
    };
};
