package console_test

import (
	"errors"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

func TestErasureDialogs(t *testing.T) {
	t.Parallel()
	f := startFleet(t, 213, dev.Config{Machines: 1, Linked: true})
	ctx, v := t.Context(), f.signIn(f.URL(), "alice", api.Admin)
	erasures := func(state api.ErasureState) []api.Erasure {
		all, err := api.All(ctx, f.admin.Erasures, api.ErasureFilter{State: state})
		check(t, err)
		return all
	}
	submit := func(path, confirm string, fields ...string) {
		previewed := v.post(path, v.get(path).form(append(fields, "preview", "true")...))
		v.post(path, previewed.form(append(fields, "confirm", confirm)...))
	}
	const serial = "SIM00001-1"
	var disks []api.NodeDisk
	testbed.WaitFor(t, "a node whose disk can be removed", func() bool {
		for r := range api.Each(ctx, f.admin.Registrations, api.RegistrationFilter{}) {
			if p, err := f.admin.PlanSetup(ctx, r.ServerUUID, api.SetupRequest{}); err == nil && r.State == api.AwaitingSetup {
				f.admin.ApproveSetup(ctx, r.ServerUUID, api.SetupApproval{Plan: p.Digest, Confirm: r.Serial})
			}
		}
		disks, _ = api.All(ctx, f.admin.Disks, api.DiskFilter{Search: serial})
		if len(disks) == 0 {
			return false
		}
		p, _ := f.admin.PlanErasure(ctx, disks[0].NodeID, serial)
		_, err := f.admin.EraseDisk(api.WithDryRun(ctx), disks[0].NodeID, api.EraseDiskRequest{Disk: serial, Plan: p.Digest, Confirm: serial, Removal: "remove_disk"})
		return errors.Is(err, api.ErrDryRun)
	})

	remove := "/actions/disk-remove?id=" + disks[0].ID
	if submit(remove, "SIM00001-2", "erase", "on"); len(erasures("")) > 0 {
		t.Fatal("the serial number of another disk was accepted")
	}
	submit(remove, serial, "erase", "on")
	testbed.WaitFor(t, "the erasure", func() bool { return len(erasures(api.ErasureErased)) == 1 })
	if text := v.get("/disks/erasures/" + erasures("")[0].ID + "/download").body; !strings.Contains(text, "operator:alice") || !strings.Contains(text, "signature") {
		t.Errorf("the download lacks the certificate:\n%s", text)
	}

	erase := "/actions/disk-erase?id=" + disks[0].NodeID + "/" + serial
	if methods := textOf(v.get(erase).element("field-method")); !strings.Contains(methods, "overwrite") || strings.Contains(methods, "nvme") {
		t.Errorf("the methods do not fit the disk: %s", methods)
	}
	submit(erase, serial, "method", "nvme_format")
	testbed.WaitFor(t, "the failure", func() bool { return len(erasures(api.ErasureFailed)) == 1 })
	if text := textOf(v.get("/disks/erasures").root); !strings.Contains(text, "verified") || !strings.Contains(text, "was not touched") {
		t.Errorf("the page lacks the outcomes:\n%s", text)
	}

	submit("/actions/node-expunge?id="+disks[0].NodeID, "SIM00001", "erase", "on", "reason", "returned")
	testbed.WaitFor(t, "the erasure of the machine", func() bool { return len(erasures(api.ErasureErased)) == 3 })
	if text := textOf(v.get("/machines/" + disks[0].NodeID).root); !strings.Contains(text, "2 of 2 verified") {
		t.Errorf("the machine's page lacks the steps of its erasure:\n%s", text)
	}

	certificates := "/disks/erasures/" + erasures("")[0].ServerUUID
	page := v.get(certificates)
	checkMarkup(t, certificates, page)
	for _, want := range []string{"2 disks erased", "SIM00001-1", "SIM00001-2", "by alice: returned"} {
		if text := textOf(page.root); !strings.Contains(text, want) {
			t.Errorf("the certificate lacks %q:\n%s", want, text)
		}
	}
	if ca := "/ca.pem"; !strings.Contains(page.body, ca) || !strings.Contains(v.get(ca).body, "BEGIN CERTIFICATE") {
		t.Error("the page does not offer the CA's certificate")
	}
	if r := v.get(certificates + "/download"); strings.Count(r.body, `"signature"`) != 2 || !strings.HasPrefix(r.Header.Get("Content-Disposition"), "attachment") {
		t.Errorf("the download has the headers %v and the body\n%s", r.Header, r.body)
	}

	check(t, f.admin.DeleteRegistration(ctx, erasures("")[0].ServerUUID, erasures("")[0].ServerUUID))
	for _, ref := range []string{disks[0].NodeID, "SIM00001"} {
		if text := textOf(v.get("/machines/" + ref + "/timeline").root); strings.Count(text, "Expunged by alice: returned") != 1 {
			t.Errorf("the timeline of the deleted machine %s:\n%s", ref, text)
		}
	}
}
