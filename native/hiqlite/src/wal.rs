//! Empty the WAL of a node's database. Only the engine's own copy of SQLite may open that file in this process, because
//! another copy would release its locks.

use crate::failures::HiqliteError;
use blixard_raft::rusqlite::{self, Connection, OpenFlags};
use pyo3::prelude::*;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Return false if a reader or the writer needs the WAL for longer than `milliseconds`. Blocks.
#[pyfunction]
pub fn truncate_wal(py: Python<'_>, path: PathBuf, milliseconds: u64) -> PyResult<bool> {
    py.detach(|| truncate(&path, Duration::from_millis(milliseconds))).map_err(|error| HiqliteError::new_err(error.to_string()))
}

fn truncate(path: &Path, patience: Duration) -> rusqlite::Result<bool> {
    let connection = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    connection.busy_timeout(patience)?;
    let is_busy: bool = connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", (), |row| row.get(0))?;
    Ok(!is_busy)
}
