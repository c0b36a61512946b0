//! Opens a store for a node, which can repair it.

use std::path::Path;

use crate::{OpenError, Options, Store, directory::StoreDir, sim::SimDir};

impl Store {
    /// Like [`Store::open`], but a store that is too damaged to load opens empty instead of
    /// failing. [`super::load_error`] then returns the reason. If there is no store yet, it is
    /// created in the format `new_format`, which must be at least 3.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn open_for_repair(
        dir: &Path,
        options: Options,
        new_format: u32,
    ) -> Result<Store, OpenError> {
        let store_dir = StoreDir::open(dir, options.sled.clone(), new_format)?;
        super::open(store_dir, options, dir)
    }

    /// Like [`Store::open_for_repair`], in a simulated directory.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn open_simulated_for_repair(
        dir: &SimDir,
        options: Options,
        new_format: u32,
    ) -> Result<Store, OpenError> {
        dir.set_initial_format(new_format);
        let store_dir = StoreDir::Simulated(dir.mount());
        super::open(store_dir, options, Path::new("simulated"))
    }
}
