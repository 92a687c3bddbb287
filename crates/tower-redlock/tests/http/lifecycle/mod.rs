//! A request from its wait for the lock to the release, however its handler ends.

mod abandoned_handlers;
mod cancelled_handlers;
mod checked_writes;
mod contention;
mod continued_handlers;
mod end_of_lock;
mod finishing_handlers;
mod hanging_handlers;
mod inner_timeouts;
mod inner_waits;
mod invalid_times;
mod kept_keys;
mod late_handlers;
mod load_shedding;
mod nested_limits;
mod setting_combinations;
mod storms;
mod waiting_requests;
