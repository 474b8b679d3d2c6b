//! Edge cases: canceled calls, omitted fields, reused IDs, and unusual revisions and ranges.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use etcd_client::{
    DeleteOptions, EventType, GetOptions, LeaseGrantOptions, PutOptions, Txn, TxnOp, TxnOpResponse,
    WatchOptions,
};

use crate::{TestResult, message, with_client};

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

#[tokio::test]
async fn canceled_campaign_leaves_the_queue() -> TestResult {
    with_client(async |_, mut client| {
        let won = client.campaign("election", "first", 0).await?;
        assert_ne!(won.leader().ok_or("no key")?.lease(), 0, "a candidate without a lease is granted one");
        let lease = client.lease_grant(600, None).await?.id();
        let mut changes = client
            .watch(format!("election/{lease:x}"), Some(WatchOptions::new().with_start_revision(1)))
            .await?;
        let mut next = async || loop {
            let message =
                tokio::time::timeout(Duration::from_secs(30), changes.message()).await.ok()?.ok()??;
            if let Some(event) = message.events().first() {
                return Some(event.event_type());
            }
        };
        tokio::select! {
            won = client.campaign("election", "second", lease) => panic!("two leaders were elected: {won:?}"),
            change = next() => assert_eq!(change, Some(EventType::Put)),
        }
        assert_eq!(next().await, Some(EventType::Delete));
        Ok(())
    })
    .await
}

#[tokio::test]
async fn prehashed_password_is_not_treated_as_empty() -> TestResult {
    with_client(async |member, mut client| {
        client.user_add("root", "old", None).await?;
        client.user_grant_role("root", "root").await?;
        let hashed = STANDARD.encode(bcrypt::hash("new", 4).expect("a hash"));
        member
            .http("POST /v3/auth/user/changepw", &format!(r#"{{"name":"root","hashedPassword":"{hashed}"}}"#))
            .await?;
        client.auth_enable().await?;
        for (password, accepted) in [("", false), ("old", false), ("new", true)] {
            assert_eq!(member.client(Some(("root", password))).await.is_ok(), accepted, "{password:?}");
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn reused_lease_id_gets_its_own_ttl() -> TestResult {
    with_client(async |_, mut client| {
        let seven = || Some(LeaseGrantOptions::new().with_id(7));
        client.lease_grant(60, seven()).await?;
        client.lease_keep_alive(7).await?;
        client.lease_revoke(7).await?;
        client.lease_grant(3600, seven()).await?;
        assert!(client.lease_time_to_live(7, None).await?.ttl() > 3000);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn negative_revisions_count_as_compacted() -> TestResult {
    with_client(async |_, mut client| {
        client.put("k", "v", None).await?;
        let at = |revision| Some(GetOptions::new().with_revision(revision));
        let read = |revision| TxnOp::get("k", at(revision));
        assert_eq!(client.get("k", at(-2)).await?.count(), 1, "a plain range reads the latest revision");
        client.txn(Txn::new().and_then([read(-1)]).or_else([read(-2)])).await?;
        for ops in [vec![read(-2)], vec![TxnOp::put("written", "v", None), read(i64::MIN)]] {
            assert_eq!(message(&client.txn(Txn::new().and_then(ops)).await.expect_err("too old")), COMPACTED);
        }
        assert_eq!(client.get("written", None).await?.count(), 0);
        client.compact(2, None).await?;
        assert_eq!(
            message(&client.txn(Txn::new().and_then([read(-1)])).await.expect_err("too old")),
            COMPACTED
        );
        let mut watch = client.watch("k", Some(WatchOptions::new().with_start_revision(-1))).await?;
        let rejection = watch.message().await?.ok_or("no response")?;
        assert_eq!((rejection.canceled(), rejection.cancel_reason()), (true, COMPACTED));
        Ok(())
    })
    .await
}

#[tokio::test]
async fn compaction_to_zero_succeeds_once() -> TestResult {
    with_client(async |_, mut client| {
        assert_eq!(message(&client.compact(-1, None).await.expect_err("negative")), COMPACTED);
        client.compact(0, None).await?;
        assert_eq!(message(&client.compact(0, None).await.expect_err("repeated")), COMPACTED);
        client.compact(1, None).await?;
        Ok(())
    })
    .await
}

#[tokio::test]
async fn event_at_the_compacted_revision_has_no_previous_value() -> TestResult {
    with_client(async |_, mut client| {
        client.put("k", "first", None).await?;
        let compacted = client.put("k", "second", None).await?.header().ok_or("no header")?.revision();
        client.put("k", "third", None).await?;
        client.compact(compacted, None).await?;
        let options = WatchOptions::new().with_start_revision(compacted).with_prev_key();
        let mut watch = client.watch("k", Some(options)).await?;
        let mut previous = Vec::new();
        while previous.len() < 2 {
            let response = watch.message().await?.ok_or("no response")?;
            previous.extend(response.events().iter().map(|event| Some(event.prev_kv()?.value().to_vec())));
        }
        assert_eq!(previous, [None, Some(b"second".to_vec())]);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn puts_may_follow_a_delete_to_the_end_of_the_key_space() -> TestResult {
    with_client(async |_, mut client| {
        for key in ["a", "b", "c", "e"] {
            client.put(key, "old", None).await?;
        }
        let delete = TxnOp::delete("b", Some(DeleteOptions::new().with_from_key().with_prev_key()));
        let put = |key| TxnOp::put(key, "new", Some(PutOptions::new().with_prev_key()));
        let responses = client.txn(Txn::new().and_then([delete, put("d"), put("c")])).await?.op_responses();
        let [TxnOpResponse::Delete(deleted), _, TxnOpResponse::Put(replaced)] = &responses[..] else {
            panic!("unexpected responses: {responses:?}");
        };
        assert_eq!(deleted.prev_kvs().iter().map(|kv| kv.key()).collect::<Vec<_>>(), [b"b", b"c", b"e"]);
        assert_eq!((deleted.deleted(), replaced.prev_key().is_none()), (3, true));
        let left = client.get("a", Some(GetOptions::new().with_from_key())).await?;
        let left: Vec<_> = left.kvs().iter().map(|kv| [kv.key(), kv.value()].concat()).collect();
        assert_eq!(left, [b"aold", b"cnew", b"dnew"]);
        Ok(())
    })
    .await
}
