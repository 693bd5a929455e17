package control_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/image"
)

// addCloudImage adds a cloud image whose file is one of from.
func (p *testServer) addCloudImage(from api.Image, name, arch string, size int64, firmware ...string) api.Image {
	p.Helper()
	file := from.Variants[0].Files[0]
	file.Role = image.DiskRole
	v := api.ImageVariant{Arch: arch, Files: []api.ImageFile{file}, Disk: &api.DiskImage{Size: size, Digest: file.Digest, Firmware: firmware}}
	i, err := p.admin.AddImage(p.Context(), api.Image{Name: name, Kind: api.CloudImage, Variants: []api.ImageVariant{v}})
	p.ok(err)
	return i
}

func TestCloudImageRefusals(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	linux := p.addBootImage()
	p.addCloudImage(linux, "noble", "amd64", 1<<30, "uefi")
	p.addCloudImage(linux, "arm", "arm64", 1<<30, "uefi")
	p.addCloudImage(linux, "legacy", "amd64", 1<<30, "bios")
	p.addCloudImage(linux, "large", "amd64", 8<<30-api.InstallOverhead+512, "uefi")
	refused := func(err error, want string) {
		t.Helper()
		if text := fmt.Sprint(err); !api.IsCode(err, api.CodeInvalid) || !strings.Contains(text, want) || strings.Contains(text, "hunter2") {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	old, m := p.newBareMachine(1), p.newBareMachine(2)
	m.installArch = "amd64"
	old.readyForApproval()
	m.readyForApproval()
	_, err := p.admin.PlanSetup(t.Context(), old.uuid, api.SetupRequest{Image: "noble"})
	refused(err, "cannot install cloud images")
	for want, q := range map[string]api.SetupRequest{
		"there is no image":               {Image: "none"},
		"is not a cloud image":            {Image: linux.Name},
		"is for arm64":                    {Image: "arm"},
		"only for BIOS":                   {Image: "legacy"},
		"too small":                       {Image: "large"},
		"only to a cloud image":           {UserData: "#cloud-config"},
		"would ignore it":                 {Image: "noble", UserData: "password: hunter2"},
		"not valid YAML":                  {Image: "noble", UserData: "#cloud-config\npassword: *hunter2"},
		"must not set vendor_data":        {Image: "noble", UserData: "#cloud-config\nvendor_data: {enabled: false}"},
		"the limit is 49152":              {Image: "noble", UserData: "#!" + strings.Repeat("x", api.MaxUserData)},
		"not an OpenSSH public key":       {Image: "noble", SSHKeys: []string{"hunter2"}},
		"no interface gets an address":    {Image: "noble", Network: `ethernets: {a: {match: {macaddress: "` + m.mac + `"}}}`},
		"wifis":                           {Image: "noble", Network: "wifis: {}"},
		"the machine's NICs are " + m.mac: {Image: "noble", Network: `ethernets: {a: {match: {macaddress: "52:54:00:00:00:99"}, dhcp4: true}}`},
	} {
		_, err := p.admin.ApproveSetup(t.Context(), m.uuid, api.SetupApproval{SetupRequest: q, Confirm: m.serial})
		refused(err, want)
	}

	policy := must(p, p.admin.BootPolicy)
	policy.RescueImage = &api.ImageRef{Name: "noble"}
	_, err = p.admin.SetBootPolicy(t.Context(), policy)
	refused(err, "cannot boot from the network")
	_, err = p.admin.SetBootRecord(t.Context(), m.mac, api.BootChange{AssignedImage: new("noble")})
	refused(err, "cannot boot from the network")
}

// TestCloudImagePlanSuitsCloudInit checks the inputs that cloud-init accepts but misapplies.
func TestCloudImagePlanSuitsCloudInit(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	p.addCloudImage(p.addBootImage(), "noble", "amd64", 1<<30, "uefi")
	m := p.newBareMachine(1)
	m.installArch = "amd64"
	m.readyForApproval()
	q := api.SetupRequest{Image: "noble", SSHKeys: []string{"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI" + strings.Repeat("A", 43)},
		Network: `{ethernets: {left: {match: {macaddress: "` + m.mac + `"}}}, bonds: {bond0: {interfaces: [left], parameters: {mode: active-backup}, dhcp4: true}}}`}
	for users, warns := range map[string]bool{"": false, "users: [{name: ada}]": true, "users: [default, {name: ada}]": false, "users: [{name: default}]": false} {
		q.UserData = "#cloud-config\n" + users
		plan := must(p, func(ctx context.Context) (api.SetupPlan, error) { return p.admin.PlanSetup(ctx, m.uuid, q) })
		if strings.Contains(fmt.Sprint(plan.Warnings), "keys will not work") != warns {
			t.Errorf("%q: warnings %q", users, plan.Warnings)
		}
		if !strings.Contains(plan.Install.NetworkConfig, `"set-name": "left"`) {
			t.Errorf("the bond's member has no name: %s", plan.Install.NetworkConfig)
		}
	}
}

func TestCloudImageSetup(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		linux := p.addBootImage()
		cloud := p.addCloudImage(linux, "noble", "amd64", 1<<30, "uefi")
		m := p.newBareMachine(1)
		m.installArch = "amd64"
		m.readyForApproval()
		const secret = "planted-user-data-password"
		q := api.SetupRequest{Image: "noble", UserData: "#!/bin/sh\n" + secret}
		q.UserData += strings.Repeat("<", api.MaxUserData-len(q.UserData))
		p.addSecrets(secret)
		plan := must(p, func(ctx context.Context) (api.SetupPlan, error) { return p.admin.PlanSetup(ctx, m.uuid, q) })
		for _, want := range []string{m.mac, m.addr + "/24", `"via": "10.77.0.1"`} {
			if !strings.Contains(plan.Install.NetworkConfig, want) {
				p.Errorf("no %s in the network %s", want, plan.Install.NetworkConfig)
			}
		}
		grant, err := p.admin.ApproveSetup(ctx, m.uuid, api.SetupApproval{SetupRequest: q, Plan: plan.Digest, Confirm: m.serial})
		p.ok(err)
		p.checkNoSecrets("the grant", fmt.Sprint(grant, *grant.Registration.DiskLayout))
		p.walkStateFiles(p.checkNoSecrets)
		p.wantProblem(p.admin.RemoveImage(ctx, "noble"), api.CodeConflict)

		bundle := m.openBundle(grant.Epoch)
		if string(bundle.UserData) != q.UserData {
			p.Errorf("the bundle has %d bytes of user data", len(bundle.UserData))
		}
		p.ok(m.complete(bundle))
		if got := p.bootRecord(m.mac); got.State != api.Enrolled || got.AssignedImage.Digest != cloud.Digest {
			p.Errorf("boot record: %+v", got)
		}
		_, err = p.admin.SetBootRecord(ctx, m.mac, api.BootChange{AssignedImage: &linux.Name})
		p.wantProblem(err, api.CodeInvalid)
	})
}
