//! Standby clusters: a restore of the whole cluster that follows its backup until it is promoted
//! (ADR 45). The two clusters share only the bucket.
//!
//! | module | job |
//! |---|---|
//! | `faults` | the deliberate bugs of the simulation |
//! | `succession` | the objects through which a standby takes over from its primary, and the table of its decisions |
//! | `old_data` | the meaning of old configurations and claims in a backup |
//! | `plan` | chooses the state with which a standby is founded |
//! | `changed_keys` | writes the summary that lets quiet watches continue after a planned switch |
//! | `state` | the job's row, and the status that it gives |
//! | `holder` | the gateway that runs the job |
//! | `apply` | commits entries so that the keys go from one state of the primary to another |
//! | `settings` | takes the primary's users and parameters |
//! | `reload` | loads a snapshot, as its difference from the keys |
//! | `survey` | finds the primary and its newest timeline |
//! | `tail` | applies the next segments |
//! | `demotion`, `promotion` | the two sides of a switch |
//! | `job` | chooses the standby's next step |
//! | `primary` | notices a standby and its promotion, and fences a replaced primary |
//! | `agent` | starts the tasks, and has the operations behind the REST routes |
//!
//! Each module uses only those above it. The invariants continue those of [`plinth_backup`]:
//!
//! 6. A standby serves, and is promoted with, only the state at one committed version of a primary.
//! 7. A planned promotion ends only once the standby has every commit that its primary has
//!    acknowledged or ever will.
//!
//! # Keys and jobs
//!
//! | key below `\xff/backup/` | value |
//! |---|---|
//! | `job/standby` | the standby's progress; the operator's requests are in the configuration's fence |
//! | `standby/view` | the state of the primary that the keys have, for [readers](plinth_data::standby) |
//! | `standby/staged/` | the entries of a change that is too large for one commit |
//! | `changed/` | the [summaries of changed keys](plinth_data::changed_keys) |
//!
//! One gateway of a standby runs the job `standby`. In a primary, the gateway that writes the
//! continuous backup responds to standbys, in [`guard_writer`]. Every gateway also watches the
//! backups that the cluster has left, and gives a rebuilt configuration its role back.
//!
//! # A promotion
//!
//! [`StandbyAgent::promote`] records the request in the configuration. The job then takes the
//! standby's steps in `promotion`, and the primary takes its own in `primary` and `demotion`.
//!
//! A planned switch takes these steps. Any gateway continues each of them.
//!
//! | standby | bucket | primary |
//! |---|---|---|
//! | claims the succession | `successor`, `verdict` | accepts, and becomes a standby in a new epoch, which commits nothing for clients |
//! | applies the segments | the last segments | uploads its last commits, and stops its backup |
//! | waits until it has that version | `end` | names its last version |
//! | raises its version, opens, and starts its backup | a new timeline | reloads from that, and follows it |

mod agent;
mod apply;
mod changed_keys;
mod demotion;
mod faults;
mod holder;
mod job;
mod old_data;
mod plan;
mod primary;
mod promotion;
mod reload;
mod settings;
mod state;
mod succession;
mod survey;
mod tail;

pub use agent::StandbyAgent;
pub use plan::{StandbyPlan, plan_standby};
pub use primary::guard_writer;
