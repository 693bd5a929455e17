package control_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/image"
	"muster.internal/internal/proto/setup"
)

// TestOnlySmartOSGoesUnsealed checks that omitting the public key does not turn off
// encryption, unless muster booted the machine with SmartOS.
func TestOnlySmartOSGoesUnsealed(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	ctx := p.Context()
	linux := p.addBootImage()
	m := p.newBareMachine(1)
	key := m.public
	m.public = ""
	for i := range m.disks {
		m.disks[i].Path = fmt.Sprintf("/dev/dsk/c1t%dd0", i)
	}
	var steps []api.BootStep
	serve := func(i api.Image, mode, stage string) {
		at := p.clock().Add(time.Duration(len(steps)-60) * time.Second)
		steps = append(steps, api.BootStep{First: at, At: at, Count: 1, Via: "HTTP", Request: "script", Source: m.addr + ":1024",
			BootVerdict: api.BootVerdict{Serve: true, Reason: "served", Mode: mode, Stage: stage, Image: &api.ImageRef{Name: i.Name, Digest: i.Digest}}})
		p.ok(p.booter.ReportTraces(ctx, "b1", []api.BootTrace{{Booter: "b1", MAC: m.mac, At: at, Steps: steps}}))
	}
	approve := func() (api.SetupGrant, error) {
		return p.admin.ApproveSetup(ctx, m.uuid, api.SetupApproval{Plan: m.readyForApprovalAgain().Digest, Confirm: m.serial})
	}
	wantRefused := func(when string) {
		t.Helper()
		if _, err := approve(); !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "announced no public key") {
			t.Fatalf("%s: %v", when, err)
		}
	}
	m.reportSighting()
	serve(linux, "enroll", "script")
	wantRefused("booted Linux")

	_, err := p.anonymous.Register(ctx, api.RegisterRequest{ServerUUID: m.uuid, Hostname: "bare", Sysinfo: m.sysinfo()})
	if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "muster registration approve-setup "+m.uuid) {
		t.Errorf("registering by code: %v", err)
	}

	kept := p.newBareMachine(2)
	kept.readyForApproval()
	p.ok(p.admin.DeleteRegistration(ctx, kept.uuid))
	if _, err := p.anonymous.Register(ctx, api.RegisterRequest{ServerUUID: kept.uuid, Hostname: "kept", Sysinfo: kept.sysinfo()}); err != nil {
		t.Errorf("registering by code after removing the registration, as the refusal advises: %v", err)
	}

	smartOS := p.enrollWithSmartOS()
	wantRefused("the policy changed after it booted Linux")
	serve(smartOS, "enroll", "loader")
	wantRefused("only DHCP and the loader were requested")
	serve(smartOS, "rescue", "script")
	wantRefused("booted for rescue")
	serve(smartOS, "enroll", "script")
	for _, q := range []api.SetupRequest{{Pool: api.Btrfs}, {Compression: "zstd"}} {
		_, err := p.admin.PlanSetup(ctx, m.uuid, q)
		p.wantProblem(err, api.CodeInvalid)
	}
	if w := m.readyForApprovalAgain().Warnings; !strings.Contains(strings.Join(w, " "), "in clear text") {
		t.Errorf("the plan warns only %q", w)
	}
	grant, err := approve()
	p.ok(err)
	taken, err := m.takeBundle(grant.Epoch)
	p.ok(err)
	var credential setup.Credential
	p.ok(json.Unmarshal([]byte(taken.Env[setup.EnvCredential]), &credential))
	if taken.Script != setup.SmartOSScript || taken.Env[setup.EnvVDevs] != "mirror c1t0d0 c1t1d0" || credential.APIKey == "" {
		t.Errorf("got another script, no key, or the vdevs %q", taken.Env[setup.EnvVDevs])
	}

	// Without a key, any new connection may be another machine.
	m.boot()
	m.public = ""
	_, err = m.announce()
	p.ok(err)
	if r := p.registration(m.uuid); r.State != api.AwaitingSetup {
		t.Errorf("after a new connection the machine is %s", r.State)
	}
	_, err = p.anonymous.WithToken(credential.APIKey).Heartbeat(ctx, api.Heartbeat{Version: "1"})
	p.wantProblem(err, api.CodeUnauthenticated)

	// A machine that announces a key always gets a sealed bundle.
	m.boot()
	m.public = key
	grant, err = approve()
	p.ok(err)
	if taken, err = m.takeBundle(grant.Epoch); err != nil || taken.Script != setup.Script || taken.Env[setup.EnvCredential] != "" {
		t.Errorf("the bundle is not sealed: %v", err)
	}
}

// readyForApprovalAgain is readyForApproval for a machine that may have been surveyed.
func (m *bareMachine) readyForApprovalAgain() api.SetupPlan {
	m.p.Helper()
	_, err := m.announce()
	m.p.ok(err)
	m.p.ok(m.survey())
	plan, err := m.p.admin.PlanSetup(m.p.Context(), m.uuid, api.SetupRequest{})
	m.p.ok(err)
	return plan
}

// enrollWithSmartOS adds a SmartOS image and makes it the enrollment image.
func (p *testServer) enrollWithSmartOS() api.Image {
	p.Helper()
	i := api.Image{Name: "smartos-1", Kind: api.SmartOSImage, Variants: []api.ImageVariant{{Arch: "amd64"}}}
	for _, role := range []string{"unix", "boot_archive"} {
		file := api.ImageFile{Role: role, Digest: image.DigestOf([]byte(role)), Size: int64(len(role))}
		p.ok(p.admin.PutBlob(p.Context(), file.Digest, file.Size, bytes.NewReader([]byte(role))))
		i.Variants[0].Files = append(i.Variants[0].Files, file)
	}
	i, err := p.admin.AddImage(p.Context(), i)
	p.ok(err)
	policy, err := p.admin.BootPolicy(p.Context())
	p.ok(err)
	policy.EnrollmentImage = &api.ImageRef{Name: i.Name}
	_, err = p.admin.SetBootPolicy(p.Context(), policy)
	p.ok(err)
	return i
}
