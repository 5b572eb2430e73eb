//! Events of libraries that come again and again: each is written a few times, and then seldom. A member of
//! the coordinators' group that is switched off is worth a line, and not one with each heartbeat for weeks.
//!
//! Plinth's own events are all written. They are said once where they begin.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Metadata};
use tracing_subscriber::layer::{Context, Filter};

/// So many of one event are written in each period.
const MOST: u32 = 3;
const PERIOD: Duration = Duration::from_mins(10);

/// Lets a library's event through now and then.
pub(crate) struct Seldom {
    /// What is asked for by name is written whole.
    named: String,
    seen: Mutex<HashMap<Identifier, (Instant, u32)>>,
}

impl Seldom {
    /// `directives` are those of the log filter.
    pub(crate) fn new(directives: &str) -> Seldom {
        Seldom { named: directives.to_owned(), seen: Mutex::default() }
    }

    fn is_limited(&self, target: &str) -> bool {
        let library = target.split("::").next().unwrap_or(target);
        !library.starts_with("plinth") && !self.named.contains(library)
    }

    fn lets_through(&self, event: Identifier, now: Instant) -> bool {
        let mut seen = self.seen.lock();
        let (since, count) = seen.entry(event).or_insert((now, 0));
        if now.saturating_duration_since(*since) >= PERIOD {
            (*since, *count) = (now, 0);
        }
        *count = count.saturating_add(1);
        *count <= MOST
    }
}

impl<S> Filter<S> for Seldom {
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if !self.is_limited(metadata.target()) {
            return true;
        }

        // openraft dumps its internal state at the level INFO.
        let is_dump = metadata.target().starts_with("openraft") && *metadata.level() > Level::WARN;
        !is_dump && self.lets_through(metadata.callsite(), Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;
    use std::sync::Arc;
    use tracing_subscriber::Layer as _;
    use tracing_subscriber::layer::SubscriberExt as _;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn what_a_library_repeats_is_written_seldom_and_what_plinth_says_always() {
        for (directives, of_a_library) in [("info", 3), ("info,openraft=info", 10)] {
            let lines = Lines::default();
            let writer = lines.clone();
            let layer = tracing_subscriber::fmt::layer().with_writer(move || writer.clone());
            let layer = layer.with_filter(Seldom::new(directives));
            tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
                for _ in 0..10 {
                    tracing::warn!(target: "openraft::replication", "it does not answer");
                    tracing::info!(target: "openraft::engine", "its state");
                    tracing::warn!(target: "plinth_audit", "a change");
                }
            });
            let text = String::from_utf8(lines.0.lock().clone()).unwrap();
            assert_eq!(text.matches("it does not answer").count(), of_a_library, "{directives}");
            assert_eq!(text.contains("its state"), directives.contains("openraft"));
            assert_eq!(text.matches("a change").count(), 10);
        }
    }

    #[test]
    fn after_a_while_it_is_written_again() {
        let (seldom, began) = (Seldom::new("info"), Instant::now());
        let event = tracing::callsite::Identifier(&SITE);
        let passed = |at: Duration| {
            (0..5).filter(|_| seldom.lets_through(event.clone(), began + at)).count()
        };
        assert_eq!(passed(Duration::ZERO), 3);
        assert_eq!(passed(Duration::from_secs(60)), 0);
        assert_eq!(passed(PERIOD), 3);
    }

    static SITE: Site = Site;

    struct Site;

    impl tracing::Callsite for Site {
        fn set_interest(&self, _: tracing::subscriber::Interest) {}

        fn metadata(&self) -> &Metadata<'_> {
            unreachable!("nobody asks for it")
        }
    }
}
