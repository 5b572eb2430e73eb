//! Seeded properties of the writer and the reader. `tests/etcd` checks both against a real etcd.

use std::collections::BTreeMap;
use std::io::{self, Write as _};

use plinth_etcd::{KeyValue, RolePermission, UserAddOptions};
use prost::Message as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use sha2::{Digest as _, Sha256};

use crate::bolt::Meta;
use crate::bolt::write::Writer;
use crate::schema::{self, AlarmRecord, Revision};
use crate::{
    Accounts, Builder, HEAD_BYTES, Producer, RoleRecord, Scratch, Snapshot, UserRecord,
    is_snapshot, stated_bytes,
};

const REVISION: i64 = 1_000;
const SAVED_MS: u64 = 1_800_000_000_000;
const PAGE: usize = 4_096;

/// The revision, the keys, and the TTLs by lease.
type Contents = (i64, Vec<KeyValue>, BTreeMap<i64, i64>);

fn scratch(memory_bytes: usize) -> Scratch {
    Scratch { directory: std::env::temp_dir(), memory_bytes }
}

fn pair(random: &mut ChaCha8Rng, number: usize, value_bytes: usize) -> KeyValue {
    let mod_revision = random.random_range(1..REVISION);
    KeyValue {
        key: number.to_be_bytes().to_vec().into(),
        value: vec![random.random(); value_bytes].into(),
        create_revision: random.random_range(1..=mod_revision),
        mod_revision,
        version: random.random_range(1..9),
        lease: random.random_range(-2..3),
    }
}

fn write(keys: &[KeyValue], leases: &BTreeMap<i64, i64>, scratch: Scratch) -> io::Result<Vec<u8>> {
    let mut builder = Builder::new(REVISION, SAVED_MS, scratch);
    leases.iter().try_for_each(|(id, ttl)| builder.add_lease(*id, *ttl))?;
    keys.iter().try_for_each(|pair| builder.add_key(pair))?;
    encode(builder)
}

fn encode(builder: Builder) -> io::Result<Vec<u8>> {
    let (mut encoder, mut file) = (builder.finish()?, Vec::new());
    while encoder.remaining_bytes() != Some(0) {
        file.extend(encoder.next_chunk()?);
    }
    Ok(file)
}

fn open(bytes: &[u8]) -> io::Result<Snapshot> {
    let mut file = tempfile::tempfile()?;
    file.write_all(bytes)?;
    Snapshot::open(file, &scratch(32 << 10))
}

fn read(bytes: &[u8]) -> io::Result<Contents> {
    let snapshot = open(bytes)?;

    // Whatever is wrong with a file must show when it is opened.
    let keys: Vec<_> = snapshot.keys().unwrap().map(Result::unwrap).collect();
    let leases = snapshot.leases().unwrap().map(Result::unwrap).map(|it| (it.id, it.ttl)).collect();
    assert_eq!(snapshot.key_count(), keys.len() as u64);
    Ok((snapshot.revision(), keys, leases))
}

fn with_checksum(database: &[u8]) -> Vec<u8> {
    [database, &Sha256::digest(database)].concat()
}

#[test]
fn any_contents_are_read_back_however_they_were_sorted() {
    for seed in 0..24 {
        let random = &mut ChaCha8Rng::seed_from_u64(seed);
        let (count, value_bytes) =
            [(1, 1), (3_000, 40), (300, 6_000), (6, 400_000)][seed as usize % 4];
        let sizes: Vec<_> = (0..random.random_range(0..count))
            .map(|_| random.random_range(0..value_bytes))
            .collect();
        let keys: Vec<_> =
            sizes.iter().enumerate().map(|(number, size)| pair(random, number, *size)).collect();
        let mut leases = BTreeMap::from([(-1, 30), (1, 60), (i64::MAX, 90)]);

        let file = write(&keys, &leases, scratch(usize::MAX)).unwrap();
        assert!(is_snapshot(&file));
        assert_eq!(stated_bytes(&file[..HEAD_BYTES]).unwrap(), file.len() as u64);
        assert!(file == write(&keys, &leases, scratch(100_000)).unwrap(), "seed {seed}");

        for pair in keys.iter().filter(|pair| pair.lease != 0) {
            leases.entry(pair.lease).or_insert(1);
        }
        assert!(read(&file).unwrap() == (REVISION, keys, leases), "seed {seed}");
    }
}

#[test]
fn trees_are_complete_and_dense_around_a_full_branch() {
    let random = &mut ChaCha8Rng::seed_from_u64(0);
    for (count, value_bytes) in
        (111..117).chain(224..228).map(|leaves| (leaves, 3_900)).chain([(500, 2_100)])
    {
        let keys: Vec<_> = (0..count).map(|number| pair(random, number, value_bytes)).collect();
        let file = write(&keys, &BTreeMap::new(), scratch(usize::MAX)).unwrap();

        assert!(read(&file).unwrap().1 == keys, "{count} keys");
        assert!(file.len() < count * value_bytes * 5 / 4, "{count} keys take {} bytes", file.len());
    }
}

#[test]
fn a_history_is_reduced_to_its_last_revision() {
    for seed in 0..8 {
        let run = |meta| {
            let random = &mut ChaCha8Rng::seed_from_u64(seed);
            let (mut writer, mut model) = (Writer::new(meta), BTreeMap::new());
            for main in REVISION..=4 * REVISION {
                let (number, is_deletion) = (random.random_range(0..300), random.random_bool(0.3));
                let pair = KeyValue { mod_revision: main, ..pair(random, number, 9) };
                writer.put(Revision { main, sub: 0, is_deletion }.encode(), pair.encode_to_vec());
                model.insert(number, (!is_deletion).then_some(pair));
            }
            writer.close_bucket(schema::KEYS);
            (writer.finish(), writer.take_output(), model)
        };
        let (_, database, model) = run(run(Meta::default()).0);

        let (revision, keys, _) = read(&with_checksum(&database)).unwrap();
        assert_eq!(revision, 4 * REVISION);
        assert!(keys.into_iter().eq(model.into_values().flatten()), "seed {seed}");
    }
}

#[test]
fn damage_is_found_when_the_file_is_opened() {
    let random = &mut ChaCha8Rng::seed_from_u64(0);
    let keys: Vec<_> = (0..40).map(|number| pair(random, number, 500)).collect();
    let file = write(&keys, &BTreeMap::new(), scratch(usize::MAX)).unwrap();
    let database = &file[..file.len() - 32];

    for length in (0..database.len()).step_by(4_096) {
        for cut in
            [&file[..length], &file[..length + 32], &with_checksum(&file[..length]), database]
        {
            assert!(read(cut).is_err(), "{} bytes", cut.len());
        }
    }

    // etcd computes the checksum while it sends, so a database that was damaged on its disk has a valid one.
    let mut refused = 0;
    for _ in 0..400 {
        let mut damaged = file.clone();
        let position =
            random.random_range(0..database.len() / 4_096) * 4_096 + random.random_range(0..128);
        damaged[position] ^= 1 << random.random_range(0..8);

        assert!(read(&damaged).unwrap_err().to_string().contains("checksum"));
        refused += usize::from(read(&with_checksum(&damaged[..database.len()])).is_err());
    }
    assert!(refused > 100, "only {refused} files were refused");
}

/// Each change leaves a file whose remaining keys could be read, and has a valid checksum.
#[test]
fn a_broken_structure_is_refused() {
    let random = &mut ChaCha8Rng::seed_from_u64(0);
    let keys: Vec<_> = (0..40).map(|number| pair(random, number, 500)).collect();
    let file = write(&keys, &BTreeMap::new(), scratch(usize::MAX)).unwrap();
    let database = &file[..file.len() - 32];

    let (freelist, leaf) = (2 * PAGE, 3 * PAGE);
    let branch = (0..database.len()).step_by(PAGE).find(|at| database[at + 8] == 1).unwrap();
    let (count, first, second) = (10, 16, 32);
    let branch_key = branch + second + usize::from(database[branch + second]);
    let longer_value = [database[leaf + first + 12] + 1];
    let fewer_children = [database[branch + count] - 1];

    let cases: [(usize, &[u8], &str); 5] = [
        (leaf + first + 12, &longer_value, "overlap"),
        (branch + count, &fewer_children, "neither in a tree nor free"),
        (branch + second + 8, &[3], "page 3 is used twice"),
        (branch_key, &[0x7f], "out of order"),
        (freelist + count, &[1, 0, 0, 0, 0, 0, 3], "page 3 is used twice"),
    ];
    for (position, bytes, reason) in cases {
        let mut changed = database.to_vec();
        changed[position..][..bytes.len()].copy_from_slice(bytes);

        let error = read(&with_checksum(&changed)).map(drop).unwrap_err().to_string();
        assert!(error.contains("damaged") && error.contains(reason), "{reason}: {error}");
    }
}

/// Returns a snapshot at revision 1 with these entries in one bucket.
fn with_entries(bucket: &str, entries: &[(&[u8], &[u8])]) -> Vec<u8> {
    let run = |meta| {
        let mut writer = Writer::new(meta);
        writer.close_bucket(schema::KEYS);
        entries.iter().for_each(|(key, value)| writer.put(key.to_vec(), value.to_vec()));
        writer.close_bucket(bucket);
        (writer.finish(), writer.take_output())
    };
    with_checksum(&run(run(Meta::default()).0).1)
}

#[test]
fn only_the_alarm_about_corruption_is_an_error() {
    let with_alarm = |kind| {
        let alarm = AlarmRecord { member: 0xab, kind }.encode_to_vec();
        read(&with_entries(schema::ALARMS, &[(&alarm[..], &[][..])]))
    };
    assert!(with_alarm(1).is_ok());
    assert!(with_alarm(2).unwrap_err().to_string().contains("CORRUPT for member ab"));
}

#[test]
fn a_snapshot_tells_who_saved_it_and_when() {
    let own = write(&[], &BTreeMap::new(), scratch(usize::MAX)).unwrap();
    assert_eq!(open(&own).unwrap().producer(), Producer::Plinth { unix_ms: Some(SAVED_MS) });

    let producer =
        |entries: &[(&[u8], &[u8])]| open(&with_entries(schema::META, entries)).unwrap().producer();
    let index = (schema::INDEX_KEY, &[0_u8; 8][..]);
    let of_another_revision = [7, SAVED_MS].map(u64::to_be_bytes).concat();
    assert_eq!(producer(&[]), Producer::Plinth { unix_ms: None });
    assert_eq!(producer(&[index]), Producer::Etcd);
    assert_eq!(producer(&[index, (schema::SAVED_KEY, &of_another_revision[..])]), Producer::Etcd);
}

#[test]
fn users_roles_and_the_switch_are_read_back() {
    // Such names make a branch longer than a page.
    let name = |number: usize| format!("{number:0255}").into_bytes();
    let user = |number: usize| UserRecord {
        name: name(number),
        password: b"hash".to_vec(),
        roles: vec![name(0)],
        options: Some(UserAddOptions { no_password: number.is_multiple_of(2) }),
        password_is_token: number == 1,
    };
    let permission = RolePermission { access: 2, key: "a".into(), range_end: "b".into() };
    let role = |number| RoleRecord { name: name(number), permissions: vec![permission.clone()] };

    for (is_enabled, users, roles) in
        [(false, 0, 0), (true, 1, 0), (false, 0, 1), (true, 1_000, 2_000)]
    {
        let (users, roles) = ((0..users).map(user).collect(), (0..roles).map(role).collect());
        let accounts = Accounts { is_enabled, users, roles };
        let mut builder = Builder::new(REVISION, SAVED_MS, scratch(100_000));
        builder.add_accounts(&accounts).unwrap();

        assert!(*open(&encode(builder).unwrap()).unwrap().accounts() == accounts);
    }
}

#[test]
fn only_data_beyond_the_memory_needs_the_directory() {
    let random = &mut ChaCha8Rng::seed_from_u64(0);
    let keys: Vec<_> = (0..20).map(|number| pair(random, number, 1_000)).collect();
    let scratch = Scratch { directory: "/dev/null/missing".into(), memory_bytes: 10_000 };

    assert!(write(&keys[..5], &BTreeMap::new(), scratch.clone()).is_ok());
    let error = write(&keys, &BTreeMap::new(), scratch).unwrap_err();
    assert!(error.to_string().contains("temporary file in /dev/null/missing"), "{error}");
}
