//! Taking up an epoch, with the copies that it needs.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_api::log::Assignment;
use plinth_api::{Nothing, Problem};

use super::{Driver, Promise, Reply, answer};
use crate::copy::{Copier, Progress};
use crate::faults;
use crate::machine::{AssignStep, Copied};
use crate::records::OnDisk;
use crate::refusal::Refusal;

/// An assignment that waits for its copies.
pub(super) struct Copying {
    pub(super) assignment: Assignment,
    pub(super) replies: Vec<Reply<Nothing>>,
    pub(super) step: BoxFuture<'static, Result<Progress, Problem>>,
}

impl Driver {
    pub(super) fn assign(&mut self, mut assignment: Assignment, reply: Reply<Nothing>) {
        faults::on_assignment(self.context.runtime(), &self.machine, &mut assignment);
        let before = self.machine.locked();
        let step = self.machine.assign(&assignment);
        self.after_fence(before);
        match step {
            Err(refusal) => answer(reply, Err(refusal)),
            Ok(AssignStep::Done) => self.promise(Ok(()), Promise::Done, reply),
            Ok(AssignStep::Copy) if assignment.copy.is_empty() => {
                self.copying = None;
                self.take_up(&assignment, Vec::new(), vec![reply]);
            }
            Ok(AssignStep::Copy) => self.begin_copying(assignment, reply),
        }
    }

    fn begin_copying(&mut self, assignment: Assignment, reply: Reply<Nothing>) {
        match &mut self.copying {
            // The director retries because it has had no response; one copy is enough.
            Some(copying) if copying.assignment.generation == assignment.generation => {
                copying.replies.push(reply)
            }
            Some(_) | None => {
                self.context.set_state("copying");
                let (context, own) = (self.context.clone(), self.machine.holdings());
                let through = self.machine.merges_through(&assignment);
                let step =
                    Copier::start(context, self.limits, assignment.clone(), own, through).boxed();
                self.copying = Some(Copying { assignment, replies: vec![reply], step });
            }
        }
    }

    pub(super) fn copied(&mut self, result: Result<Progress, Problem>) {
        let Some(Copying { assignment, replies, .. }) = self.copying.take() else {
            return;
        };
        match result {
            Ok(Progress::Page { entries, is_first, rest }) => {
                self.context.runtime().mark("log.staged_copy");
                let staged = self.machine.stage(&assignment, entries, is_first);
                // The next page is fetched only after this one is written, which bounds the memory.
                let written = self.when_durable(staged);
                let step = async move {
                    written.await?;
                    rest.step().await
                };
                self.copying = Some(Copying { assignment, replies, step: step.boxed() });
            }
            Ok(Progress::Merge { mut entries, rest }) => {
                self.context.runtime().mark("log.merged_page");
                faults::on_merged_page(self.context.runtime(), &mut entries);
                let disk = OnDisk(&*self.store);
                let merged = self.machine.merge_page(&assignment, &mut entries, &disk);
                self.note_damage(&merged);

                let written = self.when_durable(merged);
                let step = async move {
                    written.await?;
                    match entries.is_empty() {
                        true => rest.step().await,
                        false => Ok(Progress::Merge { entries, rest }),
                    }
                };
                self.copying = Some(Copying { assignment, replies, step: step.boxed() });
            }
            Ok(Progress::Done(mut copied)) => {
                let pages = copied.iter_mut().map(|copy| &mut copy.entries);
                faults::on_copies(self.context.runtime(), pages);
                self.take_up(&assignment, copied, replies);
            }
            Err(problem) => {
                tracing::warn!(epoch = assignment.epoch.0, %problem, "can't copy what the epoch needs");
                for reply in replies {
                    let _ = reply.send(Err(problem.clone()));
                }
            }
        }
    }

    fn take_up(
        &mut self,
        assignment: &Assignment,
        copied: Vec<Copied>,
        replies: Vec<Reply<Nothing>>,
    ) {
        let result = self.machine.take_up(assignment, copied);
        if result.is_ok() {
            faults::after_joining(self.context.runtime(), &mut self.machine);

            // Such a push may have been truncated, and the new epoch's versions must not acknowledge it.
            let locked = assignment.epoch;
            for push in std::mem::take(&mut self.pushes).into_values().flatten() {
                answer(push.reply, Err(Refusal::Stale { asked: push.epoch, locked }));
            }

            self.context.set_state("open");
            let generation = assignment.generation;
            tracing::info!(
                epoch = generation.epoch.0,
                recovery_version = generation.recovery_version.0,
                first_version = generation.first_version.0,
                "takes up the epoch"
            );
        }
        for reply in replies {
            self.promise(result.clone(), Promise::Done, reply);
        }
    }
}
