//! How many faults a run gets.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use axum::http::{Request, StatusCode};
use axum::{BoxError, Router, routing::post};
use redlock_core::Redlock;
use tower_redlock::records::MemoryRecords;
use tower_redlock_test::{Service, abandoned_payments, call};

/// Counts the errors of its handler and its job.
#[derive(Clone, Default)]
struct Counter {
    in_this_run: Arc<AtomicUsize>,
    most: Arc<AtomicUsize>,
}

impl Counter {
    async fn call_until_answered(self) -> StatusCode {
        while call("ping", || ()).await.is_err() {
            self.most.fetch_max(self.in_this_run.fetch_add(1, Relaxed) + 1, Relaxed);
        }
        StatusCode::BAD_GATEWAY
    }
}

impl Service for Counter {
    fn router(&self, _: Redlock, _: MemoryRecords) -> Router {
        let counter = self.clone();
        Router::new().route("/", post(|| counter.call_until_answered()))
    }

    fn request(&self, _: &str) -> Request<String> {
        Request::post("/").body(String::new()).unwrap()
    }

    fn booked_payments(&self) -> Option<usize> {
        Some(0)
    }

    async fn job(&self, _: Redlock, _: MemoryRecords) -> Result<(), BoxError> {
        self.clone().call_until_answered().await;
        Ok(())
    }

    fn max_faults(&self) -> Option<usize> {
        Some(2)
    }
}

mod long_runs {
    use super::*;
    use crate::reports::failure;

    #[test]
    fn the_job_adds_one_fault_and_does_not_double_them() {
        let counter = Counter::default();
        let service = || Counter { in_this_run: Arc::default(), ..counter.clone() };
        // This failure comes after the last run.
        assert!(failure(|| abandoned_payments(service)).starts_with("No run has charged"));
        assert_eq!(counter.most.load(Relaxed), 3);
    }
}
