//! Tests of imperfect user input in files, variables and arguments. Each input must either have the
//! same effect as its well-formed equivalent, or cause an error that names the problem.

mod backups;
mod capped;
mod habits;
mod log_dir;
mod names;
mod scripts;
mod secrets;
mod settings;
