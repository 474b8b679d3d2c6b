package main

import (
	"slices"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
)

// Pool asks for a Secret with a password, and for a ConfigMap for each member.
type Pool struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitempty"`
	Spec              struct {
		Size int `json:"size"`
	} `json:"spec"`
	Status struct {
		// ManagedBy is the replica that last reconciled the pool.
		ManagedBy  string             `json:"managedBy,omitempty"`
		Conditions []metav1.Condition `json:"conditions,omitempty"`
	} `json:"status"`
}

// PoolList is a list of pools.
type PoolList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitempty"`
	Items           []Pool `json:"items"`
}

func addPools(scheme *runtime.Scheme) {
	v1 := schema.GroupVersion{Group: "example.com", Version: "v1"}
	scheme.AddKnownTypes(v1, &Pool{}, &PoolList{})
	metav1.AddToGroupVersion(scheme, v1)
}

func (pool *Pool) DeepCopyObject() runtime.Object {
	out := *pool
	pool.ObjectMeta.DeepCopyInto(&out.ObjectMeta)
	out.Status.Conditions = slices.Clone(pool.Status.Conditions)
	return &out
}

func (list *PoolList) DeepCopyObject() runtime.Object {
	out := PoolList{TypeMeta: list.TypeMeta, ListMeta: *list.ListMeta.DeepCopy()}
	for _, pool := range list.Items {
		out.Items = append(out.Items, *pool.DeepCopyObject().(*Pool))
	}
	return &out
}
