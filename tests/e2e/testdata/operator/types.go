package main

import (
	"strconv"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"sigs.k8s.io/controller-runtime/pkg/conversion"
)

// Widget is the v1 kind, which is stored.
type Widget struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitempty"`
	Spec              struct {
		Size  int    `json:"size"`
		Color string `json:"color,omitempty"`
	} `json:"spec"`
	Status Status `json:"status,omitzero"`
}

// OldWidget is the v1alpha1 kind, in which the size is a string under another name.
type OldWidget struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitempty"`
	Spec              struct {
		Length string `json:"length"`
		Color  string `json:"color,omitempty"`
	} `json:"spec"`
	Status Status `json:"status,omitzero"`
}

// Status is the same in both versions.
type Status struct {
	ObservedGeneration int64 `json:"observedGeneration,omitempty"`
}

// WidgetList is a list of v1 widgets.
type WidgetList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitempty"`
	Items           []Widget `json:"items"`
}

func addWidgets(scheme *runtime.Scheme) {
	v1 := schema.GroupVersion{Group: "operator.example.com", Version: "v1"}
	scheme.AddKnownTypes(v1, &Widget{}, &WidgetList{})
	scheme.AddKnownTypeWithName(schema.GroupVersionKind{Group: v1.Group, Version: "v1alpha1", Kind: "Widget"}, &OldWidget{})
	metav1.AddToGroupVersion(scheme, v1)
}

func (*Widget) Hub() {}

func (old *OldWidget) ConvertTo(hub conversion.Hub) (err error) {
	widget := hub.(*Widget)
	widget.ObjectMeta, widget.Spec.Color, widget.Status = old.ObjectMeta, old.Spec.Color, old.Status
	widget.Spec.Size, err = strconv.Atoi(old.Spec.Length)
	return err
}

func (old *OldWidget) ConvertFrom(hub conversion.Hub) error {
	widget := hub.(*Widget)
	old.ObjectMeta, old.Spec.Color, old.Status = widget.ObjectMeta, widget.Spec.Color, widget.Status
	old.Spec.Length = strconv.Itoa(widget.Spec.Size)
	return nil
}

func (widget *Widget) DeepCopyObject() runtime.Object {
	out := *widget
	widget.ObjectMeta.DeepCopyInto(&out.ObjectMeta)
	return &out
}

func (old *OldWidget) DeepCopyObject() runtime.Object {
	out := *old
	old.ObjectMeta.DeepCopyInto(&out.ObjectMeta)
	return &out
}

func (list *WidgetList) DeepCopyObject() runtime.Object {
	out := WidgetList{TypeMeta: list.TypeMeta, ListMeta: *list.ListMeta.DeepCopy()}
	for _, widget := range list.Items {
		out.Items = append(out.Items, *widget.DeepCopyObject().(*Widget))
	}
	return &out
}
