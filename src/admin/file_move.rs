//! The request that moves uploaded files from the nodes' disks to the bucket.

use jabiru_features::operator::text::counted;
use jabiru_features::upload::bucket_move::FileMoveProgress;

use crate::Admin;
use crate::control_protocol::{ControlResponse, done, failed};
use crate::copy_status::format_bytes;

/// Begins or continues the move, and says what is left.
pub(super) async fn move_files(admin: &Admin) -> ControlResponse {
    match admin.uploads.move_to_bucket().await {
        Ok(FileMoveProgress { files_left: 0, .. }) => done("all files are in the bucket"),
        Ok(FileMoveProgress { files_left, bytes_left }) => {
            let (files, bytes) = (counted(files_left, "file"), format_bytes(bytes_left));
            ControlResponse::Again { message: format!("{files} left on the nodes' disks, {bytes}") }
        }
        Err(error) => failed(format!("cannot move the files: {}", error.reason)),
    }
}
