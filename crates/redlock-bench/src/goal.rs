//! Goals for measured figures.

use std::fmt;

use serde::ser::SerializeStruct;
use serde::{Serialize, Serializer};

/// A measured figure with its bound.
#[derive(Clone, Debug)]
pub(crate) struct Goal {
    name: String,
    bound: Bound,
    measured: f64,
    exact: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

impl Goal {
    /// Creates a goal for a figure that depends on the machine, such as a ratio of times.
    pub(crate) fn new(name: impl Into<String>, bound: Bound, measured: f64) -> Self {
        Self { name: name.into(), bound, measured, exact: false }
    }

    /// Removes the tolerance for noise. This is for a figure that does not depend on the machine,
    /// such as a number of commands.
    pub(crate) fn exact(self) -> Self {
        Self { exact: true, ..self }
    }

    pub(crate) fn is_met(&self) -> bool {
        self.bound.allows(self.measured, 1.0)
    }

    /// Returns whether the goal is missed by more than noise can explain: by a factor of two, or by
    /// any amount if the goal is exact.
    pub(crate) fn is_failed(&self) -> bool {
        !self.bound.allows(self.measured, if self.exact { 1.0 } else { 2.0 })
    }
}

impl Bound {
    /// Returns whether `measured` meets the bound, after the bound is loosened by the factor
    /// `tolerance`. NaN meets no bound.
    fn allows(self, measured: f64, tolerance: f64) -> bool {
        match self {
            Self::AtLeast(least) => measured >= least / tolerance,
            Self::AtMost(most) => measured <= most * tolerance,
        }
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtLeast(least) => write!(f, "at least {least}"),
            Self::AtMost(most) => write!(f, "at most {most}"),
        }
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let result = match (self.is_met(), self.is_failed()) {
            (true, _) => "met",
            (false, false) => "not met",
            (false, true) => "FAILED",
        };
        let bound = self.bound.to_string();
        write!(f, "{result:>8}  {bound:<14} {:>10.2}  {}", self.measured, self.name)
    }
}

impl Serialize for Goal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut goal = serializer.serialize_struct("Goal", 4)?;
        goal.serialize_field("name", &self.name)?;
        goal.serialize_field("bound", &self.bound.to_string())?;
        goal.serialize_field("measured", &self.measured)?;
        goal.serialize_field("met", &self.is_met())?;
        goal.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_goal_fails_if_it_is_missed_by_a_factor_of_two() {
        let rate = |measured| Goal::new("rate", Bound::AtLeast(2.0), measured);

        assert!(rate(2.0).is_met());
        assert!(!rate(1.9).is_met() && !rate(1.0).is_failed());
        assert!(rate(0.9).is_failed());

        let time = |measured| Goal::new("latency", Bound::AtMost(2.0), measured);
        assert!(time(2.0).is_met());
        assert!(!time(4.0).is_met() && !time(4.0).is_failed());
        assert!(time(4.1).is_failed());
    }

    #[test]
    fn an_exact_goal_has_no_tolerance() {
        let commands = |measured| Goal::new("commands", Bound::AtMost(12.0), measured).exact();
        assert!(!commands(12.0).is_failed());
        assert!(commands(12.01).is_failed());
    }

    #[test]
    fn a_goal_without_a_measurement_fails() {
        for bound in [Bound::AtLeast(1.0), Bound::AtMost(1.0)] {
            assert!(Goal::new("missing", bound, f64::NAN).is_failed());
        }
    }
}
