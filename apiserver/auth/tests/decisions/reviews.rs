//! Tests of the review APIs.

use auth::UserInfo;
use auth::reviews::{
    local_subject_access_review, self_subject_access_review, self_subject_review, self_subject_rules_review,
    subject_access_review,
};
use serde_json::json;

use crate::cluster;

#[test]
fn access_reviews_evaluate_the_right_user() {
    let authorizer = cluster(&[]);
    let authorize = |a: &auth::Attributes<'_>| authorizer.authorize(a);
    let admin = UserInfo::new("admin", ["system:masters"]);
    let resource = json!({"verb": "create", "resource": "pods", "subresource": "binding", "namespace": "a"});
    let own = json!({"spec": {"resourceAttributes": resource}});
    let response = self_subject_access_review(&own, &admin, authorize).expect("a response");
    assert_eq!(response["status"], json!({"allowed": true}));

    let mut other = json!({"spec": {"resourceAttributes": resource, "user": "system:kube-scheduler"}});
    let response = subject_access_review(&other, authorize).expect("a response");
    assert_eq!(
        response["status"],
        json!({
            "allowed": true,
            "reason": "RBAC: allowed by ClusterRoleBinding \"system:kube-scheduler\" of ClusterRole \
                       \"system:kube-scheduler\" to User \"system:kube-scheduler\"",
        })
    );
    other["spec"]["user"] = json!("jane");
    let response = local_subject_access_review(&other, "a", authorize).expect("a response");
    assert_eq!(response["status"], json!({"allowed": false}));
    let error = local_subject_access_review(&other, "b", authorize).expect_err("another namespace");
    assert_eq!(error.code, 422);
    other["spec"]["user"] = json!("");
    let error = subject_access_review(&other, authorize).expect_err("no subject");
    assert_eq!(
        error.message,
        "SubjectAccessReview.authorization.k8s.io \"\" is invalid: spec.user: Invalid value: \"\": at least one of \
         user or group must be specified"
    );
}

#[test]
fn subject_and_rules_reviews_describe_the_caller() {
    let authorizer = cluster(&[]);
    let jane = UserInfo::new("jane", ["system:authenticated"]);
    assert_eq!(
        self_subject_review(&jane)["status"]["userInfo"],
        json!({"username": "jane", "groups": ["system:authenticated"]})
    );
    let review = json!({"spec": {"namespace": "a"}});
    let response = self_subject_rules_review(&review, &jane, &authorizer.rbac).expect("a response");
    let rules = response["status"]["resourceRules"].as_array().expect("rules");
    assert!(rules.iter().any(|rule| rule["resources"] == json!(["selfsubjectreviews"])), "{rules:?}");
    assert_eq!(response["status"]["incomplete"], false);
}
