//! Requests that are rejected before they are proposed. etcd 3.5.1 returns the same errors, except
//! for invalid sort options, which only later releases check.

use kv_core::{
    Command, Compact, Compare, CompareResult, CompareTarget, DeleteRange, Error, Limits, Op, Put,
    Range, SortOrder, SortTarget, Txn,
};

#[test]
fn errors_have_etcds_text() {
    let texts = [
        (Error::EmptyKey, "etcdserver: key is not provided"),
        (Error::KeyNotFound, "etcdserver: key not found"),
        (Error::ValueProvided, "etcdserver: value is provided"),
        (Error::LeaseProvided, "etcdserver: lease is provided"),
        (
            Error::TooManyOps,
            "etcdserver: too many operations in txn request",
        ),
        (
            Error::DuplicateKey,
            "etcdserver: duplicate key given in txn request",
        ),
        (Error::InvalidSortOption, "etcdserver: invalid sort option"),
        (
            Error::Compacted,
            "etcdserver: mvcc: required revision has been compacted",
        ),
        (
            Error::FutureRevision,
            "etcdserver: mvcc: required revision is a future revision",
        ),
        (
            Error::LeaseNotFound,
            "etcdserver: requested lease not found",
        ),
    ];

    for (error, text) in texts {
        assert_eq!(error.to_string(), text);
    }
}

#[test]
fn sort_options_are_etcds_numbers() {
    assert_eq!(
        [0, 1, 2].map(SortOrder::try_from),
        [SortOrder::None, SortOrder::Ascend, SortOrder::Descend].map(Ok)
    );

    let targets = [
        SortTarget::Key,
        SortTarget::Version,
        SortTarget::Create,
        SortTarget::Mod,
        SortTarget::Value,
    ];
    assert_eq!([0, 1, 2, 3, 4].map(SortTarget::try_from), targets.map(Ok));

    for number in [-1, 5, i32::MAX] {
        assert_eq!(SortOrder::try_from(number), Err(Error::InvalidSortOption));
        assert_eq!(SortTarget::try_from(number), Err(Error::InvalidSortOption));
    }
}

fn validate(command: Command) -> Result<(), Error> {
    command.validate(&Limits::default())
}

fn put(key: &'static str) -> Op {
    Op::Put(Put {
        key: key.into(),
        ..Put::default()
    })
}

fn delete(key: &'static str, range_end: &'static str) -> Op {
    Op::DeleteRange(DeleteRange {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: false,
    })
}

fn compare(key: &'static str) -> Compare {
    let result = CompareResult::Equal;
    let target = CompareTarget::Version(0);
    Compare {
        key: key.into(),
        range_end: "".into(),
        result,
        target,
    }
}

fn txn(compare: Vec<Compare>, success: Vec<Op>, failure: Vec<Op>) -> Txn {
    Txn {
        compare,
        success,
        failure,
    }
}

/// Checks a transaction that always runs these operations.
fn validate_ops(success: Vec<Op>) -> Result<(), Error> {
    validate(Command::Txn(txn(vec![], success, vec![])))
}

/// A transaction without comparisons, as an operation of another one.
fn nested_txn(success: Vec<Op>, failure: Vec<Op>) -> Op {
    Op::Txn(txn(vec![], success, failure))
}

#[test]
fn empty_key_is_rejected_in_every_operation() {
    assert_eq!(Range::default().validate(), Err(Error::EmptyKey));
    assert_eq!(validate(Command::Put(Put::default())), Err(Error::EmptyKey));
    assert_eq!(
        validate(Command::DeleteRange(DeleteRange::default())),
        Err(Error::EmptyKey)
    );

    assert_eq!(
        validate(Command::Txn(txn(vec![compare("")], vec![], vec![]))),
        Err(Error::EmptyKey)
    );
    assert_eq!(
        validate_ops(vec![Op::Range(Range::default())]),
        Err(Error::EmptyKey)
    );
    assert_eq!(
        validate_ops(vec![nested_txn(vec![], vec![put("")])]),
        Err(Error::EmptyKey)
    );

    assert_eq!(validate(Command::Txn(Txn::default())), Ok(()));
    assert_eq!(validate(Command::Compact(Compact { revision: -1 })), Ok(()));
}

#[test]
fn ignore_value_and_ignore_lease_reject_a_given_value_or_lease() {
    let with_value = Put {
        key: "a".into(),
        value: "1".into(),
        ignore_value: true,
        ..Put::default()
    };
    assert_eq!(
        validate(Command::Put(with_value.clone())),
        Err(Error::ValueProvided)
    );

    let with_lease = Put {
        key: "a".into(),
        lease: 1,
        ignore_lease: true,
        ..Put::default()
    };
    assert_eq!(
        validate(Command::Put(with_lease.clone())),
        Err(Error::LeaseProvided)
    );

    // If a put has several errors, the key is reported first, then the value, then the lease.
    let both = Put {
        lease: 1,
        ignore_lease: true,
        ..with_value.clone()
    };
    assert_eq!(
        validate(Command::Put(both.clone())),
        Err(Error::ValueProvided)
    );
    assert_eq!(
        validate(Command::Put(Put {
            key: "".into(),
            ..both
        })),
        Err(Error::EmptyKey)
    );

    // An empty value and lease 0 count as not given.
    assert_eq!(
        validate(Command::Put(Put {
            value: "".into(),
            ..with_value
        })),
        Ok(())
    );
    assert_eq!(
        validate(Command::Put(Put {
            lease: 0,
            ..with_lease
        })),
        Ok(())
    );
}

#[test]
fn operations_are_counted_by_the_longest_list_of_each_level() {
    let reads = |n| {
        vec![
            Op::Range(Range {
                key: "a".into(),
                ..Range::default()
            });
            n
        ]
    };
    let compares = |n| vec![compare("a"); n];

    assert_eq!(
        validate(Command::Txn(txn(compares(128), reads(128), reads(128)))),
        Ok(())
    );
    for (compare_len, success_len, failure_len) in [(129, 0, 0), (0, 129, 0), (0, 0, 129)] {
        let too_long = txn(
            compares(compare_len),
            reads(success_len),
            reads(failure_len),
        );
        assert_eq!(validate(Command::Txn(too_long)), Err(Error::TooManyOps));
    }

    // The limit for a nested transaction is 128 minus the length of the outer list.
    assert_eq!(validate_ops(vec![nested_txn(reads(127), vec![])]), Ok(()));
    assert_eq!(
        validate_ops(vec![nested_txn(reads(128), vec![])]),
        Err(Error::TooManyOps)
    );

    // The longest list counts, not the one that contains the nested transaction, and not their sum.
    assert_eq!(
        validate(Command::Txn(txn(
            compares(100),
            vec![nested_txn(reads(29), vec![])],
            vec![]
        ))),
        Err(Error::TooManyOps)
    );
    assert_eq!(
        validate_ops(vec![
            nested_txn(reads(126), vec![]),
            nested_txn(reads(126), vec![])
        ]),
        Ok(())
    );
}

#[test]
fn errors_are_reported_in_etcds_order() {
    // The checks in order: the number of operations, comparisons, operations, duplicates.
    let mut compares = vec![compare(""); 129];
    assert_eq!(
        validate(Command::Txn(txn(compares.clone(), vec![], vec![]))),
        Err(Error::TooManyOps)
    );

    compares.truncate(1);
    let invalid_put = Op::Put(Put {
        key: "a".into(),
        value: "1".into(),
        ignore_value: true,
        ..Put::default()
    });
    assert_eq!(
        validate(Command::Txn(txn(
            compares,
            vec![invalid_put.clone()],
            vec![]
        ))),
        Err(Error::EmptyKey)
    );
    assert_eq!(
        validate(Command::Txn(txn(
            vec![],
            vec![put("a"), put("a")],
            vec![invalid_put]
        ))),
        Err(Error::ValueProvided)
    );
}

#[test]
fn duplicate_writes_of_a_key_are_rejected() {
    let duplicate = Err(Error::DuplicateKey);
    assert_eq!(validate_ops(vec![put("a"), put("a")]), duplicate);
    assert_eq!(validate_ops(vec![put("a"), put("b")]), Ok(()));
    assert_eq!(
        validate(Command::Txn(txn(vec![], vec![put("a")], vec![put("a")]))),
        Ok(())
    );
    assert_eq!(
        validate(Command::Txn(txn(vec![], vec![], vec![put("a"), put("a")]))),
        duplicate
    );

    assert_eq!(validate_ops(vec![put("a"), delete("a", "")]), duplicate);
    assert_eq!(validate_ops(vec![delete("a", "c"), put("b")]), duplicate);
    assert_eq!(validate_ops(vec![delete("a", "c"), put("c")]), Ok(()));
    assert_eq!(
        validate_ops(vec![delete("a", "c"), delete("b", "d")]),
        Ok(())
    );
    assert_eq!(validate_ops(vec![delete("c", "a"), put("b")]), Ok(()));

    // As in etcd, a deletion of all keys from a given one on is not checked.
    assert_eq!(validate_ops(vec![delete("a", "\0"), put("b")]), Ok(()));
}

#[test]
fn duplicate_writes_are_rejected_across_nested_transactions() {
    // The arguments of `nested_txn` are its two branches. Only one of them runs, so they may write
    // the same key. Both branches are checked against the writes outside of that transaction.
    let duplicate = Err(Error::DuplicateKey);
    assert_eq!(
        validate_ops(vec![put("a"), nested_txn(vec![put("a")], vec![])]),
        duplicate
    );
    assert_eq!(
        validate_ops(vec![put("a"), nested_txn(vec![], vec![put("a")])]),
        duplicate
    );
    assert_eq!(
        validate_ops(vec![nested_txn(vec![put("a")], vec![put("a")])]),
        Ok(())
    );
    assert_eq!(
        validate_ops(vec![
            nested_txn(vec![put("a")], vec![]),
            nested_txn(vec![], vec![put("a")])
        ]),
        duplicate
    );

    assert_eq!(
        validate_ops(vec![delete("a", "c"), nested_txn(vec![], vec![put("b")])]),
        duplicate
    );
    assert_eq!(
        validate_ops(vec![put("b"), nested_txn(vec![], vec![delete("a", "c")])]),
        duplicate
    );
    assert_eq!(
        validate_ops(vec![nested_txn(vec![delete("a", "c")], vec![put("b")])]),
        Ok(())
    );

    // As in etcd, a nested deletion conflicts with later nested puts, but not with earlier ones.
    assert_eq!(
        validate_ops(vec![
            nested_txn(vec![delete("a", "c")], vec![]),
            nested_txn(vec![put("b")], vec![])
        ]),
        duplicate
    );
    assert_eq!(
        validate_ops(vec![
            nested_txn(vec![put("b")], vec![]),
            nested_txn(vec![delete("a", "c")], vec![])
        ]),
        Ok(())
    );
}
