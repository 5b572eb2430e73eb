//! The requests to defragment, and the *passes* that serve them. Pure.
//!
//! A pass rewrites the files that had garbage when it began. A caller that has timed out usually
//! repeats its request. If that restarted the pass, a busy storage would rewrite the same files
//! again and again. Nor may the running pass alone serve it, because a secret may have been
//! deleted since. Such a request therefore waits for the running pass, and then for one more,
//! which finds only the newer garbage. All requests that arrive during a pass share the next one.

use plinth_api::Nothing;
use plinth_service::Reply;

#[derive(Default)]
pub(super) struct Defragmentation {
    /// The callers of the running pass. A pass continues if they leave.
    running: Option<Vec<Reply<Nothing>>>,
    /// The callers of the next pass, if one is requested.
    next: Option<Vec<Reply<Nothing>>>,
}

impl Defragmentation {
    pub(super) fn request(&mut self, reply: Reply<Nothing>) {
        let callers = self.next.get_or_insert_default();
        callers.retain(|caller| !caller.is_closed());
        callers.push(reply);
    }

    pub(super) fn is_requested(&self) -> bool {
        self.next.is_some()
    }

    /// Begins the requested pass, unless one is running. Returns true if it has begun one.
    pub(super) fn begin_pass(&mut self) -> bool {
        if self.running.is_some() {
            return false;
        }
        self.running = self.next.take();
        self.running.is_some()
    }

    /// Ends the running pass, if there is one, and returns its callers.
    pub(super) fn end_pass(&mut self) -> Vec<Reply<Nothing>> {
        self.running.take().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn repeated_requests_leave_the_running_pass_alone_and_share_the_next() {
        let mut work = Defragmentation::default();
        assert!(!work.begin_pass());

        // The first caller has timed out before its pass begins.
        work.request(oneshot::channel().0);
        assert!(work.begin_pass());

        let (second, _second_response) = oneshot::channel();
        let (third, _third_response) = oneshot::channel();
        work.request(second);
        work.request(third);
        assert!(!work.begin_pass(), "the pass was restarted");
        assert_eq!(work.end_pass().len(), 1, "the pass has not seen the latest deletions");

        assert!(work.begin_pass());
        assert_eq!(work.end_pass().len(), 2);
        assert!(!work.is_requested());
    }
}
