package control_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// setEnrollmentImage adds a copy of from with the given name, kind and file roles,
// and makes it the enrollment image.
func (p *testServer) setEnrollmentImage(from api.Image, name string, kind api.ImageKind, roles ...string) {
	p.Helper()
	variant := api.ImageVariant{Arch: "amd64"}
	for n, role := range roles {
		file := from.Variants[0].Files[n]
		file.Role = role
		variant.Files = append(variant.Files, file)
	}
	_, err := p.admin.AddImage(p.Context(), api.Image{Name: name, Kind: kind, Variants: []api.ImageVariant{variant}})
	p.ok(err)
	policy := must(p, p.admin.BootPolicy)
	policy.EnrollmentImage = &api.ImageRef{Name: name}
	_, err = p.admin.SetBootPolicy(p.Context(), policy)
	p.ok(err)
}

func TestInitrdOnlyNodeErrorsNameTheImage(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		full := p.addBootImage()
		p.setEnrollmentImage(full, "tiny", api.LinuxImage, "kernel", "initrd")
		m := p.newBareMachine(1)
		p.ok(m.complete(m.openBundle(m.startSetup().Epoch)))
		id := p.registration(m.uuid).NodeID
		declaration := resource.Declaration{Resources: []resource.Resource{{Package: &resource.Package{Name: "chrony"}}}}
		mod, err := module.Parse("test", []byte(`{"module":"time","version":1,"place":{"each_node":true},"resources":[{"package":{"name":"chrony"}}]}`))
		p.ok(err)

		_, declareErr := p.admin.Declare(ctx, id, declaration)
		p.wantProblem(declareErr, api.CodeConflict)
		_, rebootErr := p.admin.SendCommand(ctx, id, api.CommandReboot)
		p.wantProblem(rebootErr, api.CodeConflict)
		_, reportErr := p.admin.NodeReport(ctx, id)
		p.wantProblem(reportErr, api.CodeNotFound)
		explanation := must(p, func(ctx context.Context) (api.Explanation, error) { return p.admin.Explain(ctx, api.SubjectNode, id) })
		for name, result := range map[string]any{"declare": declareErr, "reboot": rebootErr, "report": reportErr, "explain": explanation} {
			text := fmt.Sprint(result)
			if !strings.Contains(text, "image tiny") || !strings.Contains(text, "muster boot set "+m.serial+" --image") || strings.Contains(text, "expunge") {
				p.Errorf("%s does not name the image and the next step: %s", name, text)
			}
		}
		preview, err := p.admin.Plan(ctx, api.WhatIf{AddModules: []module.Module{mod}})
		p.ok(err)
		if text := fmt.Sprint(preview.Report.Refused); !strings.Contains(text, "image tiny") {
			p.Errorf("the plan does not name the image: %+v", preview.Report)
		}

		// The suggested step lifts the refusal.
		_, err = p.admin.SetBootRecord(ctx, m.mac, api.BootChange{AssignedImage: &full.Name})
		p.ok(err)
		_, err = p.admin.Declare(ctx, id, declaration)
		p.ok(err)
	})
}

func TestTokenNodeIgnoresInitrdOnlyEnrollmentImage(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, postgresURL(t))
	p.setEnrollmentImage(p.addBootImage(), "tiny", api.LinuxImage, "kernel", "initrd")
	id := p.newWorkers().add(nil).node
	node, err := p.admin.Node(t.Context(), id)
	p.ok(err)
	if node.InitrdOnlyImage != "" {
		t.Errorf("InitrdOnlyImage = %q, want none", node.InitrdOnlyImage)
	}
	_, err = p.admin.Declare(t.Context(), id, resource.Declaration{Resources: []resource.Resource{{Package: &resource.Package{Name: "chrony"}}}})
	p.ok(err)
}

func TestDefaultPoolFollowsTheImage(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	linux := p.addBootImage()
	m := p.newBareMachine(1)
	if got := m.readyForApproval().Pool; got != api.Btrfs {
		t.Errorf("pool for a Linux image = %s, want btrfs", got)
	}
	p.setEnrollmentImage(linux, "smartos", api.SmartOSImage, "unix", "boot_archive")
	plan, err := p.admin.PlanSetup(t.Context(), m.uuid, api.SetupRequest{})
	p.ok(err)
	if plan.Pool != api.ZFS {
		t.Errorf("pool for SmartOS = %s, want zfs", plan.Pool)
	}
	if got := api.DefaultPool(api.LinuxImage, "raidz2"); got != api.ZFS {
		t.Errorf("pool for raidz2 = %s, want zfs", got)
	}
}

// addZFSImage adds a copy of from, with a root file system, that has the given ZFS.
func (p *testServer) addZFSImage(from api.Image, name string, z *api.ZFSImplementation) {
	p.Helper()
	variant := from.Variants[0]
	variant.ZFS = z
	_, err := p.admin.AddImage(p.Context(), api.Image{Name: name, Kind: api.LinuxImage, Variants: []api.ImageVariant{variant}})
	p.ok(err)
}

func TestSetupPlanFollowsTheMachinesZFS(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	open := &api.ZFSImplementation{Name: api.OpenZFS, Version: "2.3.2"}
	fuse, none := &api.ZFSImplementation{Name: api.ZFSFuse}, &api.ZFSImplementation{Name: api.NoZFS}
	base := p.addBootImage()
	for name, z := range map[string]*api.ZFSImplementation{"open": open, "none": none} {
		p.addZFSImage(base, name, z)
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
		policy := must(p, p.admin.BootPolicy)
		policy.EnrollmentImage = &api.ImageRef{Name: c.image}
		_, err := p.admin.SetBootPolicy(t.Context(), policy)
		p.ok(err)
		m := p.newBareMachine(n + 1)
		m.zfs = c.machine
		m.readyForApproval()
		plan, err := p.admin.PlanSetup(t.Context(), m.uuid, c.request)
		got := fmt.Sprintf("%s %v %v", plan.FileSystem(), plan.Warnings, err)
		if api.IsCode(err, api.CodeInvalid) != c.refused || !strings.Contains(got, c.want) {
			t.Errorf("%v, %+v: got %s, want %s", c.machine, c.request, got, c.want)
		}
	}
}

func TestImageMustImportThePool(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	ctx, base := t.Context(), p.addBootImage()
	m := p.newBareMachine(1)
	m.zfs = &api.ZFSImplementation{Name: api.OpenZFS, Version: "2.3.2"}
	for name, z := range map[string]*api.ZFSImplementation{"new": m.zfs, "old": {Name: api.OpenZFS, Version: "2.1.11"},
		"fuse": {Name: api.ZFSFuse}, "none": {Name: api.NoZFS}, "unknown": nil} {
		p.addZFSImage(base, name, z)
	}
	policy := must(p, p.admin.BootPolicy)
	policy.EnrollmentImage = &api.ImageRef{Name: "new"}
	_, err := p.admin.SetBootPolicy(ctx, policy)
	p.ok(err)
	m.readyForApproval()
	request := api.SetupRequest{Pool: api.ZFS}
	plan, err := p.admin.PlanSetup(ctx, m.uuid, request)
	p.ok(err)
	grant, err := p.admin.ApproveSetup(ctx, m.uuid, api.SetupApproval{SetupRequest: request, Plan: plan.Digest, Confirm: m.serial})
	p.ok(err)
	p.ok(m.complete(m.openBundle(grant.Epoch)))
	for name, refused := range map[string]bool{"old": false, "fuse": true, "none": true, "unknown": true} {
		_, err := p.admin.SetBootRecord(ctx, m.mac, api.BootChange{AssignedImage: &name})
		if (err != nil) != refused || refused && !strings.Contains(err.Error(), "could not import the ZFS pool of machine "+m.serial) {
			t.Errorf("assigning image %s: %v", name, err)
		}
	}
}
