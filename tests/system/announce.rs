//! `quorate announce` and `quorate services`.
