package fleet

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

// demoScript is the postinst of the package demo. It restarts its own service and that of a placement
// that has left, in each of the usual ways. A file in /etc makes it wait.
const demoScript = `#!/bin/sh -e
systemctl daemon-reload
for unit in demo moved; do
	systemctl restart $unit
	invoke-rc.d $unit restart || true
	deb-systemd-invoke restart $unit.service || true
	service $unit restart || true
	systemctl reset-failed
done
if [ -n "$2" ] && systemctl is-active moved; then touch /etc/demo-started-moved; fi
echo "$2" >>/var/log/demo-upgrades
while [ -e /etc/demo-wait ]; do touch /etc/demo-waiting; sleep 0.1; done
echo "the script has finished"
`

// offerDemo makes a version of the package demo, which has a service, the only one in the security archive.
func (f *realFleet) offerDemo(version string) {
	tree := f.TempDir()
	for name, text := range map[string]string{
		"DEBIAN/control":                      "Package: demo\nVersion: " + version + "\nArchitecture: all\nMaintainer: nobody\nDescription: a test\n",
		"DEBIAN/postinst":                     demoScript,
		"opt/demo.conf":                       "shipped",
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

// demoModule replaces a file that the package demo ships, and does not mark as a configuration file.
const demoModule = `module: demo
place: {each_node: true}
rollout: {min_healthy: 0s}
resources:
- {file: {path: /opt/demo.conf, content: declared}, adopt: true, resolve: take}
- {service: {name: demo, restart_on: [file:/opt/demo.conf]}, adopt: true}
`

// One rollout meets a held package, a mirror that moves on, an agent that restarts during its
// installation, and a power cut during another. The next declines the reboot, and a third makes up for it.
func TestPatchingForReal(t *testing.T) {
	testbed.Part(t, "patching")
	debianRoot(t)
	if !inNamespace(t) {
		return
	}
	f := newRealFleet(t)
	f.offerDemo("1")
	var nodes []string
	boots, demos := map[*realMachine]string{}, map[*realMachine]string{}
	for range 3 {
		m := f.addMachine(0)
		m.mustExec("sh", "-ec", `rm -f /etc/apt/sources.list.d/*; echo 'deb [trusted=yes] copy:/shared/fixes ./' >/etc/apt/sources.list
echo 'APT::Sandbox::User "root";' >/etc/apt/apt.conf.d/sandbox; rm -f /usr/sbin/policy-rc.d
mkdir /etc/systemd/system/muster-host.service.d; printf '[Service]\nKillMode=process\n' >/etc/systemd/system/muster-host.service.d/kill.conf
printf '[Service]\nExecStart=/bin/sleep infinity\n' >/etc/systemd/system/moved.service
printf '[Install]\nWantedBy=multi-user.target\n' >>/etc/systemd/system/moved.service; cp /etc/systemd/system/moved.service /etc/systemd/system/bystander.service
dpkg -i /shared/fixes/demo.deb; systemctl stop moved; systemctl enable --now demo bystander`)
		m.enroll(nil)
		m.awaitState(api.NodeInService)
		nodes, boots[m] = append(nodes, m.node), m.bootID()
	}
	allHave := func(command, want string) func() bool {
		return func() bool {
			return !slices.ContainsFunc(f.machines, func(m *realMachine) bool { return m.mustExec("sh", "-c", command+"; true") != want })
		}
	}
	f.addModule(demoModule + "- service: {name: moved}\n")
	f.waitUntil("the second service runs", allHave("systemctl is-active moved", "active"))
	f.addModule(demoModule)
	f.waitUntil("the second service has left", allHave("systemctl is-active moved", "inactive"))
	for _, m := range f.machines {
		demos[m] = m.invocation("demo")
	}
	held := f.machines[2]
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
	for _, m := range f.machines {
		m.mustExec("touch", "/etc/demo-wait")
	}
	held.mustExec("apt-mark", "hold", "demo")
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
	held.mustExec("apt-mark", "unhold", "demo")
	f.mustSucceed(f.Admin.ResumeRollout(f.Context(), r.ID, api.ResumeRolloutRequest{}))

	// The node that first confirms that it is alive takes the next turn.
	waiting := slices.Clone(f.machines)
	awaitScript := func(which string) *realMachine {
		t.Helper()
		runsScript := func(m *realMachine) bool { return m.hasPath("etc/demo-waiting") }
		await(which+" runs the script", func() bool { return slices.ContainsFunc(waiting, runsScript) })
		i := slices.IndexFunc(waiting, runsScript)
		m := waiting[i]
		waiting = slices.Delete(waiting, i, i+1)
		return m
	}
	n1 := awaitScript("the canary")
	if n1.state() != api.NodeQuiesced || n1.invocation("demo") == demos[n1] {
		t.Errorf("n1 is %s, and the script may not have restarted its service", n1.state())
	}
	f.offerDemo("3")
	n1.mustExec("sh", "-c", "systemctl restart muster-host; rm /etc/demo-wait")

	n2 := awaitScript("the second node")
	n3 := waiting[0]
	n3.mustExec("rm", "/etc/demo-wait")
	if runs := n1.mustExec("cat", "/var/log/demo-upgrades"); runs != "1" {
		t.Errorf("the restart of the agent interrupted the script, which ran for the versions %q", runs)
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
		if d := m.detail(); d.Policy != api.PolicyInService || len(d.Commands) > 0 || r.Nodes[i].Patch.Reboot == "" {
			t.Errorf("%s is %s with the commands %v: %+v", m.name, d.Policy, d.Commands, r.Nodes[i])
		}
		if m.bootID() == boots[m] {
			t.Errorf("%s was not rebooted", m.name)
		}
	}

	patch := func(noReboot bool, want api.RebootStep) {
		t.Helper()
		r, err = f.Admin.PatchNodes(f.Context(), api.PatchRequest{NodeIDs: []string{n1.node}, Patch: api.Patch{NoReboot: noReboot}})
		f.mustSucceed(nil, err)
		await("the rollout is complete", func() bool { return r.State == api.RolloutCompleted })
		if r.Nodes[0].Step != want {
			t.Errorf("%+v", r.Nodes[0])
		}
	}
	boot, bystander := n1.bootID(), n1.invocation("bystander")
	patch(true, api.RebootDone)
	if n1.bootID() != boot || n1.invocation("bystander") != bystander {
		t.Error("n1 was rebooted, or restarted a service that has no update")
	}
	if !allHave("cat /opt/demo.conf; find /etc/demo-started-moved /etc/systemd/system/*/muster-patch.conf 2>/dev/null", "declared")() {
		t.Error("a node has the package's settings, has started the service that left, or has kept a drop-in")
	}
	n1.mustExec("systemctl", "restart", "muster-host")
	patch(true, api.RebootUnchanged)
	f.waitUntil("n1 needs a reboot", func() bool {
		s, err := f.Admin.NodeSoftware(f.Context(), n1.node)
		return err == nil && s.NeedsReboot()
	})
	patch(false, api.RebootDone)
	if n1.bootID() == boot {
		t.Error("n1 was not rebooted")
	}

	// A process that runs a deleted program is no reason for a turn.
	n1.mustExec("sh", "-c", `p=$(realpath /bin/sleep); cp $p $p.new; mv $p.new $p`)
	patch(false, api.RebootUnchanged)
}
