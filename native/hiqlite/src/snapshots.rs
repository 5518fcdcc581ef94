//! When a node takes a snapshot. A snapshot copies the whole database, so a larger database gets a longer log first.

use crate::shared::Shared;
use blixard_raft::Client;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A snapshot is due when the log has grown by the database's size divided by this.
const DATABASE_PER_LOG: u64 = 8;
/// A node that rebuilds its database reads the whole log into memory.
const MAX_LOG_BYTES: u64 = 1 << 30;
/// This many log files justify a snapshot of a small database, however few entries they hold.
const LOG_FILES: u64 = 4;

pub struct Policy {
    pub data_dir: PathBuf,
    pub min_entries: u64,
    pub log_file_bytes: u64,
}

impl Policy {
    /// Request snapshots until the node closes.
    pub async fn run(self, client: Client, shared: Arc<Shared>) {
        let policy = Arc::new(self);
        let mut progress = shared.subscribe();
        let mut requested = None;
        let mut old_files = HashSet::new();
        while progress.changed().await.is_ok() {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let measuring = Arc::clone(&policy);
            // The node's monitor reports a disk or an engine that fails.
            let Ok(Ok(disk)) = tokio::task::spawn_blocking(move || Disk::measure(&measuring.data_dir)).await else { continue };
            let Ok(status) = blixard_raft::status(&client).await else { continue };
            if shared.is_closing() {
                return;
            }
            let previous = status.snapshot.max(requested);
            let entries = status.last_applied.unwrap_or(0).saturating_sub(previous.unwrap_or(0));
            let new_files = disk.log_files.difference(&old_files).count() as u64;
            if policy.is_due(&disk, entries, new_files, previous.is_none()) && blixard_raft::request_snapshot(&client).await.is_ok() {
                requested = status.last_applied;
                old_files = disk.log_files;
            }
        }
    }

    /// `entries` and `new_files` are what the log has gained since the previous snapshot.
    fn is_due(&self, disk: &Disk, entries: u64, new_files: u64, is_first: bool) -> bool {
        let spare = disk.free.saturating_sub(disk.database);
        // During the copy, the log may need another file and the WAL grows.
        if entries == 0 || spare < self.log_file_bytes * 3 / 2 {
            return false; // A snapshot that fills the disk would stop the engine, and then nobody could delete jobs.
        }
        let has_entries = entries >= self.min_entries;
        if spare < LOG_FILES * self.log_file_bytes {
            return has_entries || new_files > 0; // A longer log would take the snapshot's space.
        }
        // An imported database is in no log, so the first snapshot must not wait.
        let wanted_bytes = if is_first { 0 } else { (disk.database / DATABASE_PER_LOG).min(MAX_LOG_BYTES) };
        new_files >= wanted_bytes / self.log_file_bytes && (has_entries || new_files >= LOG_FILES)
    }
}

struct Disk {
    free: u64,
    database: u64,
    log_files: HashSet<PathBuf>,
}

impl Disk {
    fn measure(data_dir: &Path) -> std::io::Result<Self> {
        Ok(Disk {
            free: blixard_raft::available_space(data_dir)?,
            database: data_dir.join("state_machine/db/hiqlite.db").metadata()?.len(),
            log_files: list_files(data_dir.join("logs")).filter(|path| path.extension().is_some_and(|end| end == "wal")).collect(),
        })
    }
}

/// The total size of a node's database and snapshots, which changes while it receives or restores a snapshot.
pub fn state_bytes(data_dir: &Path) -> u64 {
    let files = ["state_machine/db", "state_machine/snapshots"].into_iter().flat_map(|name| list_files(data_dir.join(name)));
    files.filter_map(|path| path.metadata().ok()).map(|metadata| metadata.len()).sum()
}

fn list_files(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}
