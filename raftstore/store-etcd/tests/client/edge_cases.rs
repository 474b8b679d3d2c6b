//! Edge cases: canceled calls, omitted fields and reused IDs.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use etcd_client::{EventType, LeaseGrantOptions, WatchOptions};

use crate::{TestResult, with_client};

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
