//! Each kind of lock, from the wait for it to its release.

mod adopt;
mod errors_of_waiting_requests;
mod hand_off;
mod lease;
mod mutual_exclusion;
mod orphans;
mod permits;
mod readers_and_writers;
mod release_notifications;
