//! A response stream that is dropped under a lock, before its end. If it may write, a statement that
//! it has sent may still run, so its keys stay locked for one TTL, as those of a stopped handler do.

use std::task::Poll;
use std::thread;

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, Method};
use http_body::Frame;

use super::counters::Stop;
use super::scope::{LockScope, ScopeOwner};
use super::settings::Disconnect;
use crate::BoxError;

/// Follows a response body, and keeps its keys if it is dropped halfway.
pub(super) struct DroppedStream {
    scope: LockScope,
    method: Method,
    /// The announced bytes that are still missing. A server drops the body after the last of them,
    /// without asking for its end.
    unsent: Option<u64>,
    /// Whether the body was polled, and has not ended.
    is_running: bool,
}

impl DroppedStream {
    /// Returns `None` if the keys of this response are free as soon as it is dropped. `length` is the
    /// exact size of the body, if it has one.
    pub(super) fn watch(
        owner: &ScopeOwner,
        method: &Method,
        response: &HeaderMap,
        length: Option<u64>,
    ) -> Option<Box<Self>> {
        let scope = owner.scope();
        if scope.settings().on_disconnect == Disconnect::Cancel || scope.held().is_read_on {
            return None;
        }
        let announced = response.get(CONTENT_LENGTH);
        let announced = announced.and_then(|length| length.to_str().ok()?.parse().ok());
        let unsent = announced.or(length);
        Some(Box::new(Self {
            scope: scope.clone(),
            method: method.clone(),
            unsent,
            is_running: false,
        }))
    }

    pub(super) fn note_poll(
        &mut self,
        polled: &Poll<Option<Result<Frame<Bytes>, BoxError>>>,
        is_end_stream: bool,
    ) {
        let data = match polled {
            Poll::Pending => {
                self.is_running = true;
                return;
            }
            Poll::Ready(Some(Ok(frame))) => frame.data_ref(),
            Poll::Ready(None | Some(Err(_))) => None,
        };
        if let (Some(unsent), Some(data)) = (&mut self.unsent, data) {
            *unsent = unsent.saturating_sub(data.len() as u64);
        }
        self.is_running = data.is_some() && !is_end_stream && self.unsent != Some(0);
    }

    fn may_write(&self) -> bool {
        let held = self.scope.held();
        let is_writer = !self.method.is_safe() || held.has_ensured_after_response;
        is_writer && held.has_unshared_key()
    }
}

impl Drop for DroppedStream {
    fn drop(&mut self) {
        if !self.is_running || thread::panicking() || !self.may_write() {
            return;
        }
        let is_reported = self.scope.is_stopping();
        self.scope.stop_handler(Stop::Stream);
        if !is_reported {
            self.scope.report_stop(Stop::Stream, &self.method);
        }
    }
}
