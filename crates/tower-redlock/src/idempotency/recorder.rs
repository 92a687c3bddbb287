//! The part of the service that runs under the lock: it calls the handler and stores the response.

use std::mem;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{Extensions, HeaderMap, Request, Response, response};
use http_body::Body;
use redlock_core::LostReason;
use tower_service::Service;

use super::EXPIRES_IN;
use super::body::BufferedBody;
use super::identity::credentials::Owner;
use super::outcome::Outcome;
use super::pending::PendingRecord;
use super::record_ids::{Identity, RecordIds};
use super::settings::{Settings, Unfinished};
use super::store::record::publish_expiry;
use super::store::{Attempt, Begun, Entry, RecordStore, WriteResult};
use super::warnings::log_stored_failure;
use super::writes::{abort, begin_in_time, end};
use crate::lock::LockScope;
use crate::rejection::{Rejection, RejectionKind};
use crate::store_call::in_time;
use crate::work::verdict::{Answer, Facts, Verdict};
use crate::work::{Mark, Work};
use crate::{BoxError, BoxFuture};

/// Handles one request and stores its response. The ids are a field, so that no request can
/// run unrecorded because a layer in between lost them.
pub(super) struct Recorder<S, T> {
    pub(super) inner: S,
    pub(super) store: Arc<T>,
    pub(super) recording: Recording,
}

/// One request that has its lock.
#[derive(Clone)]
pub(super) struct Recording {
    pub(super) settings: Arc<Settings>,
    pub(super) record_ids: RecordIds,
    /// The store had no entry before the lock was acquired.
    pub(super) is_new: bool,
    /// The handler has begun, and its attempt was not removed.
    pub(super) may_have_worked: bool,
    pub(super) work: Work,
    pub(super) scope: LockScope,
}

/// Breaks with the response to a request whose handler must not run.
type Step<B, T> = ControlFlow<Response<BufferedBody<B>>, T>;

impl<S, T, ReqBody, ResBody> Service<Request<ReqBody>> for Recorder<S, T>
where
    S: Service<Request<ReqBody>, Response = Response<ResBody>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    T: RecordStore,
    ReqBody: Send + 'static,
    ResBody: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response<BufferedBody<ResBody>>;
    type Error = S::Error;
    type Future = BoxFuture<Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<ReqBody>) -> Self::Future {
        // Calls the instance that was polled ready, because its clone may not be ready.
        let unready = self.inner.clone();
        let ready = mem::replace(&mut self.inner, unready);
        let (store, mut recording) = (Arc::clone(&self.store), self.recording.clone());
        Box::pin(async move {
            let response = match recording.admit(&store).await {
                ControlFlow::Continue(admitted) => {
                    recording.handle(&store, admitted, ready, request).await
                }
                ControlFlow::Break(response) => Ok(response),
            };
            let Recording { settings, record_ids, may_have_worked, scope, .. } = recording;
            record_ids.end(&*store, may_have_worked, settings.on_unfinished, &scope).await;
            response
        })
    }
}

impl Recording {
    /// Decides whether the handler runs, and stores its attempt.
    async fn admit<T: RecordStore, B>(
        &mut self,
        store: &Arc<T>,
    ) -> Step<B, (Identity, PendingRecord)> {
        // Before the rules are chosen, because the first lookup may have chosen the others.
        let is_new = self.is_new && self.record_ids.is_one();
        let identity;
        (identity, self.record_ids) =
            available(&self.settings, self.record_ids.identify(&**store).await)?;
        let Self { settings, record_ids, work, scope, .. } = &*self;
        let Identity { id, fingerprint, owner, .. } = identity;
        let token = scope.token(&id.lock_key());
        let stores_attempts = settings.on_unfinished != Unfinished::Rerun;
        let note = owner.and_then(Owner::note);
        let mut record = PendingRecord {
            id,
            fingerprint,
            token,
            interrupted: None,
            note,
            work: Some(work.clone()),
            settings: Arc::clone(settings),
        };
        // Looks the entry up again, because a duplicate may have come before the lock was acquired. That is rare, so a
        // new request begins in the same call.
        let found = if is_new && stores_attempts && token.is_some() {
            match available(settings, begin_in_time(store, &record, false, scope).await)? {
                Begun::Stored => return ControlFlow::Continue((identity, record)),
                Begun::Found(entry) => Some(entry),
                Begun::Superseded => return self.superseded(&**store, &identity, &record).await,
            }
        } else {
            available(settings, in_time(store.find(&id)).await)?
        };
        record.interrupted = replay(settings, &identity, found)?;
        if let Some(attempt) = record.interrupted
            && let Some(refusal) = settings.refusal(attempt, &identity)
        {
            return refuse(settings, refusal);
        }
        let rest = match record_ids.before_attempt(&**store, &record, scope).await {
            Ok(rest) => rest,
            Err(rejection) => return refuse(settings, rejection),
        };
        if stores_attempts {
            let begun = available(settings, begin_in_time(store, &record, true, scope).await)?;
            if !matches!(begun, Begun::Stored) {
                return self.superseded(&**store, &identity, &record).await;
            }
        }
        if let Err(rejection) = rest.store(&**store, &record, scope).await {
            abort(store, &record, scope).await;
            return refuse(settings, rejection);
        }
        ControlFlow::Continue((identity, record))
    }

    /// Answers a request whose attempt the store has not accepted.
    async fn superseded<B, C>(
        &self,
        store: &impl RecordStore,
        identity: &Identity,
        record: &PendingRecord,
    ) -> Step<B, C> {
        let found = find(store, &self.settings, identity).await?;
        let is_older = record.interrupted.is_some() && record.token.is_none();
        if found.is_some() && is_older {
            self.settings.warnings.needs_token(record.id);
            return refuse(&self.settings, Rejection::outcome_unknown_of(record.id));
        }
        // This request lost its lock.
        refuse(&self.settings, Rejection::lost(LostReason::TakenOver).before_the_handler())
    }

    /// Remembers that the store has the response. A retry gets it without the lock, so no client has to wait for the release.
    fn note_stored(&self, expires_at: u64, response: &mut HeaderMap) {
        publish_expiry(expires_at, response);
        if self.record_ids.is_one() {
            self.scope.release_in_background();
        }
    }

    /// Calls the handler, and stores its response.
    async fn handle<T: RecordStore, S, ReqBody, ResBody>(
        &mut self,
        store: &Arc<T>,
        (identity, record): (Identity, PendingRecord),
        mut inner: S,
        mut request: Request<ReqBody>,
    ) -> Result<Response<BufferedBody<ResBody>>, S::Error>
    where
        S: Service<Request<ReqBody>, Response = Response<ResBody>>,
        ResBody: Body<Data = Bytes, Error: Into<BoxError>>,
    {
        self.may_have_worked = true;
        let Self { settings, work, scope, .. } = &*self;
        let id = record.id;
        Outcome::Handled.count();
        request.extensions_mut().insert(id);
        request.extensions_mut().insert(record.clone());

        let (route, has_route) = route(request.extensions());
        // The attempt stays after an error or a panic, because part of the work may be done.
        let mut response = work.watch(inner.call(request), Rejection::is_in).await?;
        let mut mark = Mark::take(&mut response);
        let (mut parts, body) = response.into_parts();
        let mut body = BufferedBody::unread(body);
        if work.has_waited_before_its_lock() {
            settings.warnings.waited_before_lock(route.as_deref());
        }
        if parts.headers.contains_key(EXPIRES_IN) {
            // The handler reports to a layer below, which has found this response final.
            work.set_aware();
        } else if work.is_recorded_below() && answer(&parts, None) == Answer::Failure {
            // A timeout or a commit between the two layers has replaced the response of the layer below.
            mark = mark.or(Some(Mark::KeptBelow));
        }
        let mut facts = Facts {
            stores_attempts: settings.on_unfinished != Unfinished::Rerun,
            refuses_retries: settings.on_unfinished == Unfinished::Refuse,
            is_retry: record.interrupted.is_some(),
            progress: work.progress(),
            mark,
            answer: answer(&parts, None),
            // The application's function gets only responses that it can decide on.
            excluded: matches!(mark, None | Some(Mark::KeptBelow))
                .then(|| settings.excluded(&parts, has_route, identity.owner))
                .flatten(),
        };
        if facts.verdict() == Verdict::Store {
            body.read_for(settings.max_response_body, settings.max_response_wait).await;
            // A stream of tonic ends with its status.
            (facts.mark, facts.progress) = (body.take_mark(), work.progress());
            facts.answer = answer(&parts, body.trailers());
        }
        match facts.verdict() {
            #[cfg(feature = "sql")]
            Verdict::Saved { expires_at } => self.note_stored(expires_at, &mut parts.headers),
            Verdict::Store => {
                if facts.may_hide_work() {
                    log_stored_failure(route.as_deref(), id, parts.status);
                }
                return Ok(self.save(store, (identity, record), route, parts, body).await);
            }
            Verdict::Keep => {
                if let Some(mistake) = facts.mistake() {
                    settings.warnings.stays_unfinished(route.as_deref(), id, parts.status, mistake);
                }
            }
            Verdict::Remove => {
                abort(store, &record, scope).await;
                work.set_removed();
                self.may_have_worked = false;
            }
        }
        if let Some(mark) = facts.mark_for_outer_layer() {
            parts.extensions.insert(mark);
        }
        Ok(Response::from_parts(parts, body))
    }

    /// Stores a response, and returns the one to send.
    async fn save<T: RecordStore, B>(
        &self,
        store: &Arc<T>,
        (identity, record): (Identity, PendingRecord),
        route: Option<String>,
        mut parts: response::Parts,
        mut body: BufferedBody<B>,
    ) -> Response<BufferedBody<B>> {
        let (Self { settings, scope, .. }, id) = (self, record.id);
        let whole = body.as_whole();
        if whole.is_none() {
            settings.warnings.without_body(route.as_deref(), id, parts.status, body.error());
        }
        let finished = record.finished(&parts, whole);
        let expires_at = finished.expires_at;
        match end(store, &record, Some(finished), scope).await {
            Some(WriteResult::Stored) => self.note_stored(expires_at, &mut parts.headers),
            // This handler may have found the work of an earlier attempt done, whose response is the right one.
            Some(WriteResult::Superseded) => {
                if let Ok(Some(Entry::Finished(stored))) = in_time(store.find(&id)).await
                    && settings.mismatch(&identity, stored.fingerprint, Some(&stored)).is_none()
                    && stored.status.is_success()
                    && !stored.is_error()
                    && let Some(response) = settings.replay(&stored)
                {
                    return response;
                }
            }
            None => {}
        }
        Response::from_parts(parts, body)
    }
}

fn answer(response: &response::Parts, trailers: Option<&HeaderMap>) -> Answer {
    match response.extensions.get::<RejectionKind>() {
        Some(kind) if kind.is_refused_lock() => Answer::RefusedLock,
        _ => Answer::of(response.status, &response.headers, trailers),
    }
}

/// Returns the route of the application that matches the request, and whether there is one. Without a router of axum
/// around the layer, the route is unknown, and each request counts as matched.
#[cfg(feature = "axum")]
fn route(request: &Extensions) -> (Option<String>, bool) {
    use axum::extract::{MatchedPath, OriginalUri};

    let route = request.get::<MatchedPath>().map(|route| route.as_str().to_owned());
    let has_route = route.is_some() || request.get::<OriginalUri>().is_none();
    (route, has_route)
}

#[cfg(not(feature = "axum"))]
fn route(_: &Extensions) -> (Option<String>, bool) {
    (None, true)
}

/// Looks up an earlier request with this id, and goes on as [`replay`].
async fn find<B>(
    store: &impl RecordStore,
    settings: &Settings,
    request: &Identity,
) -> Step<B, Option<Attempt>> {
    let found = available(settings, in_time(store.find(&request.id)).await)?;
    settings.outage.succeeded();
    replay(settings, request, found)
}

/// Breaks with the response to a duplicate, or with a rejection if the record can't be replayed. Continues with an
/// attempt that has no response yet.
pub(super) fn replay<B>(
    settings: &Settings,
    request: &Identity,
    found: Option<Entry>,
) -> Step<B, Option<Attempt>> {
    let record = match found {
        None => return ControlFlow::Continue(None),
        Some(Entry::Unfinished(attempt)) => return ControlFlow::Continue(Some(attempt)),
        Some(Entry::Finished(record)) => record,
    };
    if let Some(other) = settings.mismatch(request, record.fingerprint, Some(&record)) {
        return refuse(settings, other);
    }
    let Some(response) = settings.replay(&record) else {
        return refuse(settings, Rejection::response_not_stored(record.status));
    };
    if request.fits(record.fingerprint, Some(&record)) {
        Outcome::Replayed.count();
    } else {
        Outcome::ReplayedToOtherContent.count();
        settings.warnings.other_content(&request.id);
    }
    ControlFlow::Break(response)
}

/// Continues with the answer of the store.
fn available<B, T>(settings: &Settings, answer: Result<T, BoxError>) -> Step<B, T> {
    match answer {
        Ok(answer) => ControlFlow::Continue(answer),
        Err(error) => refuse(settings, Rejection::records_unavailable(error)),
    }
}

fn refuse<B, T>(settings: &Settings, rejection: Rejection) -> Step<B, T> {
    ControlFlow::Break(settings.reject(rejection).map(BufferedBody::rejected))
}
