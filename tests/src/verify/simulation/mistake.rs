//! Deliberate mistakes that the simulation must detect.

use std::str::FromStr;

use redlock_core::internals::Mutant;

/// A mistake of the clients, or of the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mistake {
    /// M1: a fencing token counts although its counters were not raised.
    CountsUnraised,
    /// M2: the replication id behind the votes is not compared.
    IgnoresReplication,
    /// M3: a server that lost its counters opens with zeros.
    EndsQuarantineAtZero,
    /// M4: a server that lost its data votes immediately.
    NoQuarantine,
    /// M5: the quarantine lasts half of the longest time to live.
    ShortQuarantine,
    /// M6: the margin for clock drift is halved.
    HalfDrift,
    /// M7: all attempts on a key use the same token.
    OneToken,
    /// M8: a failed acquisition is released only on servers that confirmed it.
    ReleaseGrantedOnly,
    /// M9: after a reconnect, a release overtakes its acquisition, because earlier connections are
    /// not killed.
    ReleaseOvertakes,
    /// M10: half of the servers count as a majority.
    HalfQuorum,
    /// M11: the validity is measured from the end of the attempt.
    ValidFromTheEnd,
    /// M12: a failed extension releases the lock.
    FailedExtendReleases,
    /// M13: an extension sets the key, even if another lock has it by now.
    ExtendOverwrites,
    /// M14: a majority counts even after the end of the validity.
    LateMajority,
    /// M15: two servers are the same one under two names, so they lose their data together.
    OneServerTwice,
    /// M16: a batch without an answer in time is abandoned, but its connection is kept.
    IgnoresMissingAnswer,
    /// M17: the replies to a batch also count for the next one.
    CountsTwice,
    /// M18: releases whose connection broke are never sent again.
    ForgetsReleases,
    /// M19: a connection that has missed a deadline is used again before its last reply is read.
    ResumesEarly,
    /// M20: a late reply that should end its connection is ignored.
    TrustsLateReplies,
}

impl Mistake {
    /// All mistakes.
    pub const ALL: [Self; 20] = [
        Self::CountsUnraised,
        Self::IgnoresReplication,
        Self::EndsQuarantineAtZero,
        Self::NoQuarantine,
        Self::ShortQuarantine,
        Self::HalfDrift,
        Self::OneToken,
        Self::ReleaseGrantedOnly,
        Self::ReleaseOvertakes,
        Self::HalfQuorum,
        Self::ValidFromTheEnd,
        Self::FailedExtendReleases,
        Self::ExtendOverwrites,
        Self::LateMajority,
        Self::OneServerTwice,
        Self::IgnoresMissingAnswer,
        Self::CountsTwice,
        Self::ForgetsReleases,
        Self::ResumesEarly,
        Self::TrustsLateReplies,
    ];

    /// The name on the command line: `m1` to `m20`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::CountsUnraised => "m1",
            Self::IgnoresReplication => "m2",
            Self::EndsQuarantineAtZero => "m3",
            Self::NoQuarantine => "m4",
            Self::ShortQuarantine => "m5",
            Self::HalfDrift => "m6",
            Self::OneToken => "m7",
            Self::ReleaseGrantedOnly => "m8",
            Self::ReleaseOvertakes => "m9",
            Self::HalfQuorum => "m10",
            Self::ValidFromTheEnd => "m11",
            Self::FailedExtendReleases => "m12",
            Self::ExtendOverwrites => "m13",
            Self::LateMajority => "m14",
            Self::OneServerTwice => "m15",
            Self::IgnoresMissingAnswer => "m16",
            Self::CountsTwice => "m17",
            Self::ForgetsReleases => "m18",
            Self::ResumesEarly => "m19",
            Self::TrustsLateReplies => "m20",
        }
    }

    /// The matching mistake inside the library, if there is one.
    pub(super) const fn mutant(self) -> Option<Mutant> {
        Some(match self {
            Self::CountsUnraised => Mutant::CountsUnraised,
            Self::IgnoresReplication => Mutant::IgnoresReplication,
            Self::EndsQuarantineAtZero => Mutant::EndsQuarantineAtZero,
            Self::NoQuarantine => Mutant::NoQuarantine,
            Self::ShortQuarantine => Mutant::ShortQuarantine,
            Self::OneToken => Mutant::OneToken,
            Self::ReleaseGrantedOnly => Mutant::ReleaseGrantedOnly,
            Self::ReleaseOvertakes => Mutant::ReleaseOvertakes,
            Self::IgnoresMissingAnswer => Mutant::IgnoresMissingAnswer,
            Self::CountsTwice => Mutant::CountsTwice,
            Self::ForgetsReleases => Mutant::ForgetsReleases,
            Self::ResumesEarly => Mutant::ResumesEarly,
            Self::TrustsLateReplies => Mutant::TrustsLateReplies,
            Self::HalfQuorum => Mutant::HalfQuorum,
            Self::ExtendOverwrites => Mutant::ExtendOverwrites,
            Self::HalfDrift
            | Self::ValidFromTheEnd
            | Self::FailedExtendReleases
            | Self::LateMajority
            | Self::OneServerTwice => return None,
        })
    }
}

impl FromStr for Mistake {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|mistake| mistake.name() == name);
        found.ok_or_else(|| format!("unknown mistake {name}: use m1 to m20"))
    }
}
