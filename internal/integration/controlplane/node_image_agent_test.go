package controlplane_test

import (
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
)

func TestTokenNodeIgnoresInitrdOnlyEnrollmentImage(t *testing.T) {
	t.Parallel()
	p := NewServer(t, NewPostgresURL(t))
	p.SetEnrollmentImage(p.AddBootImage(), "tiny", api.LinuxImage, "kernel", "initrd")
	id := newWorkers(p).add(nil).node
	node, err := p.Admin.Node(t.Context(), id)
	p.OK(err)
	if node.InitrdOnlyImage != "" {
		t.Errorf("InitrdOnlyImage = %q, want none", node.InitrdOnlyImage)
	}
	_, err = p.Admin.Declare(t.Context(), id, resource.Declaration{Resources: []resource.Resource{{Package: &resource.Package{Name: "chrony"}}}})
	p.OK(err)
}
