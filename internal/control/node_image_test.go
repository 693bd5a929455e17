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
		preview, err := p.admin.Plan(ctx, api.WhatIf{AddModule: &mod})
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
