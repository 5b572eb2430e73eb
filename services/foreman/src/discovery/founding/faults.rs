//! A deliberate bug, which the simulation must notice. The real runtime never has it.

use std::borrow::Cow;

use plinth_runtime::Runtime;

use super::Survey;

/// Forgets the listed hosts that are not known to be empty, so that they do not prevent a founding.
pub(in crate::discovery) fn on_survey<'a>(
    runtime: &Runtime,
    survey: &'a Survey,
) -> Cow<'a, Survey> {
    if !runtime.fault("discovery.ignores_silence") {
        return Cow::Borrowed(survey);
    }

    let mut spoiled = survey.clone();
    if spoiled.seeds.len() > 1 {
        // The shorter list must not fall under the rule for a list of one host.
        spoiled.shared_host = None;
    }
    spoiled.seeds.retain(|_, period| period.is_ok());
    Cow::Owned(spoiled)
}
