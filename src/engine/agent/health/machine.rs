//! The health state machine of a VM. It is pure: its inputs are the results of rounds of checks.
//!
//! ```text
//!                  `rise` passes                a failure
//!    unknown ───────────────────────▶ healthy ─────────────▶ degraded
//!       │                              ▲   ▲                  │    │
//!       │                `rise` passes │   └──────────────────┘    │
//!       │                              │       `rise` passes       │
//!       └───────────────────────▶ unhealthy ◀──────────────────────┘
//!             `fall` failures                   `fall` failures
//! ```
//!
//! Passes and failures count only while they are consecutive. With `fall` at 1, the first failure leads straight to
//! unhealthy. While the state is unknown, failures within the grace period do not count. A round that could not be made
//! leads from any state to unknown.

use blixard_engine_state::HealthState;

/// The result of one round of checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Input {
    Passed,
    Failed,
    /// It failed within the grace period.
    FailedInGrace,
    /// The host could not make a check, which says nothing about the guest.
    Unavailable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HealthMachine {
    state: HealthState,
    rise: u8,
    fall: u8,
    passes: u8,
    failures: u8,
}

impl HealthMachine {
    pub(super) fn new(state: HealthState, rise: u8, fall: u8) -> HealthMachine {
        HealthMachine { state, rise, fall, passes: 0, failures: 0 }
    }

    /// Applies an input, and returns the new state.
    pub(super) fn step(&mut self, input: Input) -> HealthState {
        (self.passes, self.failures) = match input {
            Input::Passed => (self.passes.saturating_add(1), 0),
            Input::FailedInGrace if self.state == HealthState::Unknown => (0, 0),
            Input::Failed | Input::FailedInGrace => (0, self.failures.saturating_add(1)),
            Input::Unavailable => (0, 0),
        };
        self.state = match self.state {
            _ if input == Input::Unavailable => HealthState::Unknown,
            _ if self.passes >= self.rise => HealthState::Healthy,
            _ if self.failures >= self.fall => HealthState::Unhealthy,
            HealthState::Healthy if self.failures > 0 => HealthState::Degraded,
            state => state,
        };
        self.state
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use HealthState::{Degraded, Healthy, Unhealthy, Unknown};
    use Input::{Failed, FailedInGrace, Passed, Unavailable};

    const INPUTS: [Input; 4] = [Passed, Failed, FailedInGrace, Unavailable];

    /// For each state and each of `INPUTS`: the next state below the threshold, and at it.
    const TRANSITIONS: [(HealthState, [(HealthState, HealthState); 4]); 4] = [
        (Unknown, [(Unknown, Healthy), (Unknown, Unhealthy), (Unknown, Unknown), (Unknown, Unknown)]),
        (Healthy, [(Healthy, Healthy), (Degraded, Unhealthy), (Degraded, Unhealthy), (Unknown, Unknown)]),
        (Degraded, [(Degraded, Healthy), (Degraded, Unhealthy), (Degraded, Unhealthy), (Unknown, Unknown)]),
        (Unhealthy, [(Unhealthy, Healthy), (Unhealthy, Unhealthy), (Unhealthy, Unhealthy), (Unknown, Unknown)]),
    ];

    #[test]
    fn every_pair_of_state_and_input_follows_the_table() {
        assert_eq!(TRANSITIONS.map(|(state, _)| state), HealthState::ALL);
        for (rise, fall) in [(1, 1), (1, 3), (2, 3), (3, 1), (100, 100)] {
            for (state, row) in TRANSITIONS {
                for (input, (below, reached)) in INPUTS.into_iter().zip(row) {
                    let mut machine = HealthMachine::new(state, rise, fall);
                    let threshold = u32::from(if input == Passed { rise } else { fall });
                    // Long enough for the counters to saturate.
                    for count in 1..300 {
                        let expected = if count < threshold { below } else { reached };
                        assert_eq!(machine.step(input), expected, "{state}, {count} times {input:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn only_consecutive_results_count() {
        for (state, expected) in [(Unknown, Unknown), (Healthy, Degraded), (Unhealthy, Unhealthy)] {
            let mut machine = HealthMachine::new(state, 2, 3);
            for input in [Failed, Failed, Passed].repeat(3) {
                assert_eq!(machine.step(input), expected, "from {state}");
            }
            assert_eq!(machine.step(Passed), Healthy);
        }
    }
}
