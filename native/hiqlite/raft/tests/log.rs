//! The fixes of the patch for hiqlite-wal. The tests use only its public interface, so they also compile without the patch.

use hiqlite_wal::{Action, LogStore, LogSync};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, RaftLogReader, Vote};
use std::fs;
use std::io::Cursor;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

openraft::declare_raft_types!(Types: D = String, R = ());

const FILE_BYTES: u32 = 64 * 1024;
const FIRST_FILE: &str = "0000000000000001.wal";
const SECOND_FILE: &str = "0000000000000002.wal";
/// A request to a thread that has panicked may never get a response.
const PATIENCE: Duration = Duration::from_secs(100);

fn empty_directory(name: &str) -> PathBuf {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let _ = fs::remove_dir_all(&directory);
    fs::create_dir_all(&directory).unwrap();
    directory
}

async fn open(directory: &Path) -> LogStore<Types> {
    LogStore::start(directory.display().to_string(), LogSync::Immediate, FILE_BYTES).await.unwrap()
}

fn id(index: u64) -> LogId<u64> {
    LogId::new(CommittedLeaderId::new(1, 1), index)
}

fn entries(indexes: RangeInclusive<u64>, text: &str) -> Vec<Entry<Types>> {
    indexes.map(|index| Entry { log_id: id(index), payload: EntryPayload::Normal(text.into()) }).collect()
}

/// Open a log that has the entries 1 to 5.
async fn open_filled(directory: &Path) -> LogStore<Types> {
    let mut log = open(directory).await;
    log.blocking_append(entries(1..=5, "old")).await.unwrap();
    log
}

async fn read(log: &mut LogStore<Types>, indexes: RangeInclusive<u64>) -> Vec<Entry<Types>> {
    timeout(PATIENCE, log.try_get_log_entries(indexes)).await.unwrap().unwrap()
}

#[tokio::test]
async fn a_reader_notices_a_purge() {
    let mut log = open_filled(&empty_directory("purge")).await;
    read(&mut log, 1..=5).await;
    log.purge(id(100)).await.unwrap();
    log.blocking_append(entries(101..=105, "new")).await.unwrap();
    assert_eq!(read(&mut log, 101..=105).await, entries(101..=105, "new"));
}

#[tokio::test]
async fn a_reader_notices_a_truncation() {
    let mut log = open_filled(&empty_directory("truncation")).await;
    read(&mut log, 1..=3).await;
    log.truncate(id(2)).await.unwrap();
    log.blocking_append(entries(2..=5, "new and longer")).await.unwrap();
    assert_eq!(read(&mut log, 5..=5).await, entries(5..=5, "new and longer"));
}

#[tokio::test]
async fn a_crash_restores_no_truncated_entries() {
    let running = empty_directory("running");
    let mut log = open_filled(&running).await;
    log.truncate(id(3)).await.unwrap();
    log.blocking_append(entries(3..=3, "new")).await.unwrap();
    // A copy of an open log includes its lock file, as after a crash.
    let crashed = empty_directory("crashed");
    for file in fs::read_dir(running).unwrap().flatten() {
        fs::copy(file.path(), crashed.join(file.file_name())).unwrap();
    }
    let state = open(&crashed).await.get_log_state().await.unwrap();
    assert_eq!(state.last_log_id, Some(id(3)));
}

#[tokio::test]
async fn a_new_file_is_preallocated() {
    let directory = empty_directory("preallocation");
    let _log = open(&directory).await;
    let allocated = directory.join(FIRST_FILE).metadata().unwrap().blocks() * 512;
    assert!(allocated >= u64::from(FILE_BYTES));
}

#[tokio::test]
async fn the_writer_survives_a_failed_rollover() {
    let directory = empty_directory("rollover");
    let mut log = open(&directory).await;
    let obstacle = directory.join(SECOND_FILE);
    fs::create_dir(&obstacle).unwrap();
    // The writer tries to roll over after the first entry, and again before the second.
    let large = "x".repeat(FILE_BYTES as usize - 1024);
    log.blocking_append(entries(1..=1, &large)).await.unwrap();
    assert!(timeout(PATIENCE, log.blocking_append(entries(2..=2, &large))).await.unwrap().is_err());
    fs::remove_dir(obstacle).unwrap();
    log.blocking_append(entries(2..=2, "small")).await.unwrap();
    assert_eq!(read(&mut log, 2..=2).await, entries(2..=2, "small"));
}

#[tokio::test]
async fn a_failed_purge_changes_nothing() {
    let directory = empty_directory("failed-purge");
    let mut log = open_filled(&directory).await;
    fs::create_dir(directory.join("meta.hql~")).unwrap();
    assert!(log.purge(id(3)).await.is_err());
    assert_eq!(log.get_log_state().await.unwrap().last_purged_log_id, None);
    assert_eq!(read(&mut log, 1..=5).await, entries(1..=5, "old"));
}

#[tokio::test]
async fn a_stopped_writer_is_an_error() {
    let mut log = open(&empty_directory("stopped")).await;
    log.shutdown_handle().shutdown().await.unwrap();
    while !log.writer.is_disconnected() {
        std::thread::yield_now();
    }
    assert!(log.save_vote(&Vote::new(1, 1)).await.is_err());
}

#[tokio::test]
async fn the_reader_survives_an_abandoned_request() {
    let mut log = open(&empty_directory("abandoned-read")).await;
    log.blocking_append(entries(1..=500, "old")).await.unwrap();
    let _ = Box::pin(log.try_get_log_entries(1..=500)).as_mut().poll(&mut Context::from_waker(Waker::noop()));
    assert_eq!(read(&mut log, 1..=1).await, entries(1..=1, "old"));
}

#[tokio::test]
async fn the_writer_survives_an_abandoned_request() {
    let mut log = open_filled(&empty_directory("abandoned-write")).await;
    let (ack, _) = oneshot::channel();
    log.writer.send(Action::Remove { from: 5, until: u64::MAX, last_log: None, ack }).unwrap();
    timeout(PATIENCE, log.save_vote(&Vote::new(1, 1))).await.unwrap().unwrap();
}
