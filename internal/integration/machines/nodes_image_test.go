package machines_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
)

func TestInitrdOnlyNodeErrorsNameTheImage(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		full := p.AddBootImage()
		p.SetEnrollmentImage(full, "tiny", api.LinuxImage, "kernel", "initrd")
		m := p.NewBareMachine(1)
		p.OK(m.Complete(m.OpenBundle(m.StartSetup().Attempt)))
		id := p.Registration(m.UUID).NodeID
		declaration := resource.Declaration{Resources: []resource.Resource{{Package: &resource.Package{Name: "chrony"}}}}
		mod, err := module.Parse("test", []byte(`{"module":"time","version":1,"place":{"each_node":true},"resources":[{"package":{"name":"chrony"}}]}`))
		p.OK(err)

		_, declareErr := p.Admin.Declare(ctx, id, declaration)
		p.WantProblem(declareErr, api.CodeConflict)
		_, rebootErr := p.Admin.ForceReboot(ctx, api.ForceRebootRequest{NodeIDs: []string{id}})
		p.WantProblem(rebootErr, api.CodeConflict)
		_, reportErr := p.Admin.NodeReport(ctx, id)
		p.WantProblem(reportErr, api.CodeNotFound)
		explanation := MustCall(p, func(ctx context.Context) (api.Explanation, error) { return p.Admin.Explain(ctx, api.SubjectNode, id) })
		for name, result := range map[string]any{"declare": declareErr, "reboot": rebootErr, "report": reportErr, "explain": explanation} {
			text := fmt.Sprint(result)
			if !strings.Contains(text, "image tiny") || !strings.Contains(text, "muster boot set "+m.Serial+" --image") || strings.Contains(text, "expunge") {
				p.Errorf("%s does not name the image and the next step: %s", name, text)
			}
		}
		preview, err := DryRun(ctx, p.Admin, func(ctx context.Context) error {
			_, err := p.Admin.AddModule(ctx, api.AddModuleRequest{Module: mod})
			return err
		})
		p.OK(err)
		if text := fmt.Sprint(preview.Plan.Report.Refused); !strings.Contains(text, "image tiny") {
			p.Errorf("the plan does not name the image: %+v", preview.Plan.Report)
		}

		// The suggested step lifts the refusal.
		_, err = p.Admin.SetBootRecord(ctx, m.MAC, api.BootChange{AssignedImage: &full.Name})
		p.OK(err)
		_, err = p.Admin.Declare(ctx, id, declaration)
		p.OK(err)
	})
}

func TestDefaultPoolFollowsTheImage(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	linux := p.AddBootImage()
	m := p.NewBareMachine(1)
	if got := m.ReadyForApproval().Pool; got != api.Btrfs {
		t.Errorf("pool for a Linux image = %s, want btrfs", got)
	}
	p.SetEnrollmentImage(linux, "smartos", api.SmartOSImage, "unix", "boot_archive")
	plan, err := p.Admin.PlanSetup(t.Context(), m.UUID, api.SetupRequest{})
	p.OK(err)
	if plan.Pool != api.ZFS {
		t.Errorf("pool for SmartOS = %s, want zfs", plan.Pool)
	}
	if got := api.DefaultPool(api.LinuxImage, "raidz2"); got != api.ZFS {
		t.Errorf("pool for raidz2 = %s, want zfs", got)
	}
}

// addZFSImage adds a copy of from, with a root file system, that has the given ZFS.
func addZFSImage(p *Server, from api.Image, name string, z *api.ZFSImplementation) {
	p.Helper()
	variant := from.Variants[0]
	variant.ZFS = z
	_, err := p.Admin.AddImage(p.Context(), api.Image{Name: name, Kind: api.LinuxImage, Variants: []api.ImageVariant{variant}}, false)
	p.OK(err)
}

func TestSetupPlanFollowsTheMachinesZFS(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	open := &api.ZFSImplementation{Name: api.OpenZFS, Version: "2.3.2"}
	fuse, none := &api.ZFSImplementation{Name: api.ZFSFuse}, &api.ZFSImplementation{Name: api.NoZFS}
	base := p.AddBootImage()
	for name, z := range map[string]*api.ZFSImplementation{"open": open, "none": none} {
		addZFSImage(p, base, name, z)
	}
	for n, c := range []struct {
		machine *api.ZFSImplementation
		image   string
		request api.SetupRequest
		want    string // in the plan's file system and warnings, or in the error
		refused bool
	}{
		{open, "open", api.SetupRequest{Pool: api.ZFS, Compression: "zstd"}, "OpenZFS 2.3.2", false},
		{open, "open", api.SetupRequest{}, "btrfs", false},
		{nil, "open", api.SetupRequest{Pool: api.ZFS, Compression: "lz4"}, "zfs []", false},
		{fuse, "open", api.SetupRequest{Pool: api.ZFS}, "zfs-fuse [zfs-fuse is slow", false},
		{fuse, "open", api.SetupRequest{Pool: api.ZFS, Compression: "lz4"}, "use one of on, off, lzjb, gzip, zle", true},
		{fuse, "open", api.SetupRequest{Pool: api.ZFS, Compression: "zstd"}, "--zfs openzfs", true},
		{none, "none", api.SetupRequest{Pool: api.ZFS}, "not running ZFS; use btrfs", true},
		{none, "none", api.SetupRequest{}, "btrfs", false},
		{open, "none", api.SetupRequest{Pool: api.ZFS}, "enrollment image none, which could not import", true},
	} {
		policy := MustCall(p, p.Admin.BootPolicy)
		policy.EnrollmentImage = &api.ImageRef{Name: c.image}
		_, err := p.Admin.SetBootPolicy(t.Context(), policy)
		p.OK(err)
		m := p.NewBareMachine(n + 1)
		m.ZFS = c.machine
		m.ReadyForApproval()
		plan, err := p.Admin.PlanSetup(t.Context(), m.UUID, c.request)
		got := fmt.Sprintf("%s %v %v", plan.FileSystem(), plan.Warnings, err)
		if api.IsCode(err, api.CodeInvalid) != c.refused || !strings.Contains(got, c.want) {
			t.Errorf("%v, %+v: got %s, want %s", c.machine, c.request, got, c.want)
		}
	}
}

func TestImageMustImportThePool(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx, base := t.Context(), p.AddBootImage()
	m := p.NewBareMachine(1)
	m.ZFS = &api.ZFSImplementation{Name: api.OpenZFS, Version: "2.3.2"}
	for name, z := range map[string]*api.ZFSImplementation{"new": m.ZFS, "old": {Name: api.OpenZFS, Version: "2.1.11"},
		"fuse": {Name: api.ZFSFuse}, "none": {Name: api.NoZFS}, "unknown": nil} {
		addZFSImage(p, base, name, z)
	}
	policy := MustCall(p, p.Admin.BootPolicy)
	policy.EnrollmentImage = &api.ImageRef{Name: "new"}
	_, err := p.Admin.SetBootPolicy(ctx, policy)
	p.OK(err)
	m.ReadyForApproval()
	request := api.SetupRequest{Pool: api.ZFS}
	plan, err := p.Admin.PlanSetup(ctx, m.UUID, request)
	p.OK(err)
	grant, err := p.Admin.ApproveSetup(ctx, m.UUID, api.SetupApproval{SetupRequest: request, Plan: plan.Digest, Confirm: m.Serial})
	p.OK(err)
	p.OK(m.Complete(m.OpenBundle(grant.Attempt)))
	for name, refused := range map[string]bool{"old": false, "fuse": true, "none": true, "unknown": true} {
		_, err := p.Admin.SetBootRecord(ctx, m.MAC, api.BootChange{AssignedImage: &name})
		if (err != nil) != refused || refused && !strings.Contains(err.Error(), "could not import the ZFS pool of machine "+m.Serial) {
			t.Errorf("assigning image %s: %v", name, err)
		}
	}
}
