//! Files, variables and text as people write them: the same result as the clean form, or an error
//! that names the cause.

mod backups;
mod capped;
mod habits;
mod log_dir;
mod names;
mod scripts;
mod secrets;
mod settings;
