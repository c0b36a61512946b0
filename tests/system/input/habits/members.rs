//! Member commands accept the name of a member in place of its ID.

use quorate_harness::{Execute, Launcher, client_command};

#[tokio::test]
async fn a_name_selects_its_member_even_if_it_is_hexadecimal() {
    // The only member is named `node-1` or `db1`. The latter is also a hexadecimal number.
    for prefix in ["node-", "db"] {
        let cluster = Launcher::new(1).named(prefix).start().await;
        let linearizable = true;
        let member = cluster
            .client()
            .member_list(linearizable)
            .await
            .unwrap()
            .members
            .remove(0);
        let run = |line: &str| client_command(&cluster.endpoints(), line).run();

        let update = format!(
            "member update {prefix}1 --peer-urls {}",
            member.peer_ur_ls[0]
        );
        for line in [update, format!("move-leader {prefix}1")] {
            let output = run(&line).assert_success();
            assert!(output.contains(&format!("{:x}", member.id)), "{output}");
        }
        let usage_error_code = 2;
        run("member remove nobody")
            .assert_failure(usage_error_code, &format!("the members are {prefix}1"));
    }
}
