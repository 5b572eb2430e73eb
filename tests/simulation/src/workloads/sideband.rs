//! Sideband: a client that hears of a commit through another channel sees it.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::history::Write;
use crate::scene::Scene;
use crate::user::Fate;

/// The key that is written and read.
pub(crate) const KEY: &str = "sideband";
/// The longest pause between two writes.
const PAUSE: Duration = Duration::from_millis(30);
/// How long the reader waits for a message before it looks whether the run goes on.
const LOOK: Duration = Duration::from_millis(200);

pub(crate) async fn run(scene: Scene) {
    let (told, messages) = mpsc::channel(1);
    tokio::join!(write(scene.clone(), told), read(scene, messages));
}

async fn write(scene: Scene, told: mpsc::Sender<u64>) {
    let mut number = 0;
    while scene.is_working() {
        number += 1;
        let gateway = scene.any_gateway();
        if let Fate::Committed(_) =
            scene.history.put(&gateway, KEY, format!("{number} by sideband")).await
        {
            // A reader that is slow misses some, and one that has ended needs none.
            let _ = told.try_send(number);
        }
        scene.pause(PAUSE).await;
    }
}

async fn read(scene: Scene, mut messages: mpsc::Receiver<u64>) {
    while scene.is_working() {
        let Ok(Some(number)) = timeout(LOOK, messages.recv()).await else { continue };
        let Some(value) = scene.history.get(&scene.any_gateway(), KEY).await else { continue };
        let missed = missed(&scene.history.record().writes, number, value.as_ref());
        if let Some(seen) = missed {
            scene.findings.report("sideband", seen);
            return;
        }
    }
}

/// What is wrong with a value that was read after write `number` was acknowledged. An earlier one may be there
/// only if its fate is unknown: it may have been on its way still, and have been committed later.
fn missed(writes: &[Write], number: u64, value: Option<&Bytes>) -> Option<String> {
    let seen =
        value.and_then(|value| std::str::from_utf8(value).ok()?.split(' ').next()?.parse().ok());
    let is_late = |write: &Write| {
        write.key == KEY && Some(&write.value) == value && matches!(write.fate, Fate::Unknown(_))
    };
    let is_good = seen.is_some_and(|seen: u64| seen >= number) || writes.iter().any(is_late);
    (!is_good).then(|| format!("write {number} was acknowledged, and then {value:?} was read"))
}

#[cfg(test)]
mod tests {
    use plinth_types::Version;

    use super::*;

    #[test]
    fn only_an_earlier_write_of_unknown_fate_may_follow_an_acknowledged_one() {
        let value = |number: u64| Bytes::from(format!("{number} by sideband"));
        let write = |number: u64, fate: Fate| {
            let (began, ended) = (2 * number, 2 * number + 1);
            Write { key: KEY.to_owned(), value: value(number), began, ended, fate }
        };
        let writes = [
            write(1, Fate::Committed(Version(10))),
            write(2, Fate::NotCommitted("why".to_owned())),
            write(3, Fate::Unknown("why".to_owned())),
            write(4, Fate::Committed(Version(20))),
        ];
        let is_missed = |value: Option<Bytes>| missed(&writes, 4, value.as_ref()).is_some();
        assert!(!is_missed(Some(value(3))) && !is_missed(Some(value(4))));
        // The next one is under way.
        assert!(!is_missed(Some(value(5))));
        assert!(is_missed(None) && is_missed(Some(value(1))) && is_missed(Some(value(2))));
    }
}
