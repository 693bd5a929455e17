package module

import (
	"slices"
	"testing"

	"muster.internal/api/resource"
)

// The restart for a mounted file must wait for the disruption budget, like one for restart_on.
func TestMountedFileIsRestartInput(t *testing.T) {
	m := Module{Name: "app", Resources: []resource.Resource{
		{File: &resource.File{Path: "/etc/key", Template: "{{ secret_key }}", Secret: true}},
		{File: &resource.File{Path: "/etc/other", Template: "{{ secret_other }}", Secret: true}},
		{Container: &resource.Container{Name: "app", Image: "i", Mounts: []resource.Mount{{Source: "/etc/key", Target: "/key"}}}},
	}}
	if _, secrets := m.RestartInputs(); !slices.Equal(secrets, []string{"key"}) {
		t.Errorf("the secrets that restart it are %q, want only key", secrets)
	}
}
