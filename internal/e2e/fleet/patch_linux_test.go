package fleet

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

// demoScript is the postinst of the package demo. It tries to restart its own service and another in each
// of the usual ways. Files in /etc make it wait, or ask for a reboot.
const demoScript = `#!/bin/sh
for unit in demo bystander; do
	systemctl restart $unit
	invoke-rc.d $unit restart
	deb-systemd-invoke restart $unit.service
	service $unit restart
done
echo "$2" >>/var/log/demo-upgrades
while [ -e /etc/demo-wait ]; do touch /etc/demo-waiting; sleep 0.1; done
if [ -e /etc/demo-reboot ]; then touch /run/reboot-required; fi
`

// offerDemo makes a version of the package demo, which has a service, the only one in the security archive.
func (f *realFleet) offerDemo(version string) {
	tree := f.TempDir()
	for name, text := range map[string]string{
		"DEBIAN/control":                      "Package: demo\nVersion: " + version + "\nArchitecture: all\nMaintainer: nobody\nDescription: a test\n",
		"DEBIAN/postinst":                     demoScript,
		"usr/lib/systemd/system/demo.service": "[Service]\nExecStart=/bin/sleep infinity\n[Install]\nWantedBy=multi-user.target\n",
	} {
		f.mustSucceed(nil, os.MkdirAll(filepath.Dir(filepath.Join(tree, name)), 0o755))
		f.mustSucceed(nil, os.WriteFile(filepath.Join(tree, name), []byte(text), 0o755))
	}
	hosttest.Sh(f.T, fmt.Sprintf(`rm -rf %s/fixes && mkdir %[1]s/fixes && cd %[1]s/fixes && dpkg-deb -b %s demo.deb &&
{ cat %[2]s/DEBIAN/control; echo "Filename: ./demo.deb"; echo "Size: $(wc -c <demo.deb)"; echo "SHA256: $(sha256sum <demo.deb | cut -c-64)"; } >Packages &&
printf 'Label: Debian-Security\nDate: Thu, 01 Jan 2026 00:00:00 UTC\nSHA256:\n %%s %%s Packages\n' $(sha256sum <Packages | cut -c-64) $(wc -c <Packages) >Release`, f.shared, tree))
}

func (m *realMachine) invocation(unit string) string {
	return m.mustExec("systemctl", "show", "--value", "--property=InvocationID", unit)
}

func (m *realMachine) hasPath(path string) bool {
	_, err := os.Stat(filepath.Join(m.root, path))
	return err == nil
}

// One rollout meets a held package, a mirror that moves on, an agent that restarts during its
// installation, a power cut during another, and a node that needs a reboot.
func TestPatchingForReal(t *testing.T) {
	testbed.Part(t, "patching")
	debianRoot(t)
	if !inNamespace(t) {
		return
	}
	f := newRealFleet(t)
	f.offerDemo("1")
	var nodes []string
	boots, demos, bystanders := map[*realMachine]string{}, map[*realMachine]string{}, map[*realMachine]string{}
	for range 3 {
		m := f.addMachine(0)
		m.mustExec("sh", "-ec", `rm -f /etc/apt/sources.list.d/*; echo 'deb [trusted=yes] copy:/shared/fixes ./' >/etc/apt/sources.list
echo 'APT::Sandbox::User "root";' >/etc/apt/apt.conf.d/sandbox; rm -f /usr/sbin/policy-rc.d
mkdir /etc/systemd/system/muster-host.service.d; printf '[Service]\nKillMode=process\n' >/etc/systemd/system/muster-host.service.d/kill.conf
printf '[Service]\nExecStart=/bin/sleep infinity\n' >/etc/systemd/system/bystander.service
dpkg -i /shared/fixes/demo.deb; systemctl daemon-reload; systemctl reset-failed; systemctl enable --now demo; systemctl start bystander`)
		m.enroll(nil)
		m.awaitState(api.NodeInService)
		nodes, boots[m], demos[m], bystanders[m] = append(nodes, m.node), m.bootID(), m.invocation("demo"), m.invocation("bystander")
	}
	n1, n2, n3 := f.machines[0], f.machines[1], f.machines[2]
	f.invariants["one node at a time"] = func() string {
		all, _ := api.All(f.Context(), f.Admin.Nodes, api.NodeFilter{})
		drained := 0
		for _, n := range all {
			if n.State == api.NodeQuiesced {
				drained++
			}
		}
		return map[bool]string{true: "several nodes are drained"}[drained > 1]
	}
	n1.mustExec("touch", "/etc/demo-wait")
	n2.mustExec("touch", "/etc/demo-wait")
	n3.mustExec("sh", "-c", "touch /etc/demo-reboot; apt-mark hold demo")
	f.offerDemo("2")

	r, err := f.Admin.PatchNodes(f.Context(), api.PatchRequest{NodeIDs: nodes})
	f.mustSucceed(nil, err)
	await := func(what string, cond func() bool) {
		t.Helper()
		f.waitUntil(what, func() bool { r = f.rollout(r.ID); return cond() || r.State != api.RolloutProgressing })
		if !cond() {
			f.logDiagnostics()
			t.Fatalf("while waiting until %s: %+v", what, r)
		}
	}
	await("the hold halts it", func() bool { return strings.Contains(r.Reason, "a hold prevents the update of demo") })
	n3.mustExec("apt-mark", "unhold", "demo")
	f.mustSucceed(f.Admin.ResumeRollout(f.Context(), r.ID, api.ResumeRolloutRequest{}))

	await("the canary runs the script", func() bool { return n1.hasPath("etc/demo-waiting") })
	if n1.state() != api.NodeQuiesced || n1.invocation("demo") != demos[n1] {
		t.Errorf("n1 is %s, and the script may have restarted its service", n1.state())
	}
	f.offerDemo("3")
	n1.mustExec("sh", "-c", "systemctl restart muster-host; rm /etc/demo-wait")

	await("the second node runs the script", func() bool { return n2.hasPath("etc/demo-waiting") })
	if n1.bootID() != boots[n1] || n1.invocation("demo") == demos[n1] || n1.invocation("bystander") != bystanders[n1] {
		t.Error("n1 must restart the updated service, and nothing else")
	}
	if n3.invocation("demo") != demos[n3] {
		t.Error("n3 restarted its service before its turn")
	}
	n2.powerOff()
	f.mustSucceed(nil, os.Remove(filepath.Join(n2.root, "etc/demo-wait")))
	n2.powerOn()

	await("it is complete", func() bool { return r.State == api.RolloutCompleted })
	for i, m := range f.machines {
		if version := m.mustExec("dpkg-query", "-W", "-f", "${Version} ${db:Status-Status}", "demo"); version != "2 installed" || r.Nodes[i].Step != api.RebootDone {
			t.Errorf("%s has %s: %+v", m.name, version, r.Nodes[i])
		}
		if d := m.detail(); d.Policy != api.PolicyInService || len(d.Commands) > 0 || (r.Nodes[i].Patch.Reboot != "") != (m == n3) {
			t.Errorf("%s is %s with the commands %v: %+v", m.name, d.Policy, d.Commands, r.Nodes[i])
		}
	}
	if n3.bootID() == boots[n3] {
		t.Error("n3 was not rebooted")
	}

	// A service that runs a replaced program needs a restart, and PID 1 a reboot.
	const replace = `p=$(realpath $0); cp $p $p.new; mv $p.new $p`
	n1.mustExec("sh", "-c", replace, "/bin/sleep")
	n2.mustExec("sh", "-c", replace, "/proc/1/exe")
	boots[n2] = n2.bootID()
	r, err = f.Admin.PatchNodes(f.Context(), api.PatchRequest{NodeIDs: nodes, Patch: api.Patch{Packages: []string{"coreutils"}}})
	f.mustSucceed(nil, err)
	await("the second rollout is complete", func() bool { return r.State == api.RolloutCompleted })
	if n1.bootID() != boots[n1] || n1.invocation("bystander") == bystanders[n1] || n2.bootID() == boots[n2] || r.Nodes[2].Step != api.RebootUnchanged {
		t.Errorf("%+v", r.Nodes)
	}
}
