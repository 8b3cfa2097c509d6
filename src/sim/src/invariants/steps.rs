//! [`StepCheck`]: shows each input and each output of a node's protocol to the protocol's invariant checker.

use consensusctl_core::simulation::{CheckResult, InvariantChecker as _, Simulated};
use consensusctl_core::{Input, NodeId, Output, Time};
use consensusctl_engine::StepObserver;

use super::engine::EngineShadow;
use super::outages::Outages;

/// Observes the steps that one event causes in a node's protocol, and keeps the first violation.
pub(crate) struct StepCheck<'a, P: Simulated> {
    node: NodeId,
    options: &'a P::Options,
    invariants: Option<&'a mut P::InvariantChecker>,
    outages: Option<&'a mut Outages>,
    shadow: Option<&'a mut EngineShadow>,
    result: CheckResult,
}

impl<'a, P: Simulated> StepCheck<'a, P> {
    /// Creates the observer for `node`. `invariants` is `None` if the node is Byzantine.
    pub(crate) fn new(
        node: NodeId,
        options: &'a P::Options,
        invariants: Option<&'a mut P::InvariantChecker>,
    ) -> Self {
        Self { node, options, invariants, outages: None, shadow: None, result: Ok(()) }
    }

    /// Also shows the steps to the measure of the node's `outages`.
    pub(crate) fn measuring(self, outages: &'a mut Outages) -> Self {
        Self { outages: Some(outages), ..self }
    }

    /// Also shows the steps to the shadows of the node's engine, if there are any.
    pub(crate) fn shadowed_by(self, shadow: Option<&'a mut EngineShadow>) -> Self {
        Self { shadow, ..self }
    }

    /// Returns the first violation in the observed steps.
    pub(crate) fn finish(self) -> CheckResult {
        self.result
    }
}

impl<P: Simulated> StepObserver<P> for StepCheck<'_, P> {
    fn before(&mut self, protocol: &P, now: Time, input: &Input<P::Message>) {
        if let Some(shadow) = &mut self.shadow {
            shadow.on_input(input);
        }
        if let Some(outages) = &mut self.outages {
            outages.before(protocol, now, input);
        }
        if let Some(invariants) = &mut self.invariants {
            invariants.handling(self.node, now, self.options, input);
        }
    }

    fn after(&mut self, protocol: &P, out: &Output<P::Message, P::Record>) {
        if let Some(shadow) = &mut self.shadow {
            shadow.on_output(out);
        }
        if let Some(outages) = &mut self.outages {
            outages.after(protocol, out);
        }
        if let Some(invariants) = &mut self.invariants
            && self.result.is_ok()
        {
            self.result = invariants.handled(self.node, protocol, out);
        }
    }
}
