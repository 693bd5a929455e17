package fleet

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/expect"
)

const (
	dnsTTL  = 5 * time.Second // as in the shipped module
	webName = "web.fleet.internal"
	// A replica answers a second after it has started, so that a client cannot miss a restart.
	namedWebModule = `
module: web
place: {replicas: 3, minimum: 2}
health: {port: 7000, path: /}
resources:
- file:
    path: /etc/systemd/system/web.service
    template: |
      [Service]
      ExecStart=/shared/replica -catch-up 1s :7000 {{ placement.name }}-RELEASE
      [Install]
      WantedBy=multi-user.target
- service: {name: web, restart_on: ["file:/etc/systemd/system/web.service"]}`
)

// resolve returns the sorted addresses that the machine's C library finds for a name.
func (m *realMachine) resolve(name string) (addresses []string) {
	out, _ := m.exec("getent", "hosts", name)
	for line := range strings.Lines(out) {
		addresses = append(addresses, strings.Fields(line)[0])
	}
	slices.Sort(addresses)
	return addresses
}

// watchByName requests every address that each machine resolves the web module to, and caches each
// answer for the TTL. stop returns the number of requests and the failures.
func watchByName(t *testing.T, clients ...*realMachine) (stop func() (int, []string)) {
	ctx, cancel := context.WithCancel(t.Context())
	var all sync.WaitGroup
	var mu sync.Mutex
	var failures []string
	requests := 0
	record := func(ok bool, m *realMachine, what string) {
		mu.Lock()
		defer mu.Unlock()
		requests++
		if !ok {
			failures = append(failures, fmt.Sprintf("%s %s: %s", time.Now().Format("15:04:05.000"), m.name, what))
		}
	}
	for _, m := range clients {
		for i := range 3 { // staggered, so that one of them resolves shortly before each change
			all.Go(func() {
				// Pacing: the client resolves the name again whenever its records expire.
				for first := dnsTTL * time.Duration(i) / 3; ctx.Err() == nil; first = 0 {
					expires := time.Now().Add(dnsTTL - first)
					addresses := m.resolve(webName)
					record(len(addresses) > 0, m, "no address")
					// Pacing: the client uses the addresses until their records expire.
					for ; time.Now().Before(expires) && ctx.Err() == nil; time.Sleep(200 * time.Millisecond) {
						for _, a := range addresses {
							record(httpGet(a+":7000") != "", m, "no response from "+a)
						}
					}
				}
			})
		}
	}
	return func() (int, []string) {
		cancel()
		all.Wait()
		return requests, failures
	}
}

// watchUntouched returns a function that fails the test if a machine in service, other than except,
// has meanwhile received a declaration or applied one. Periodic applies, and those after a reconnection, do not count.
func (f *realFleet) watchUntouched(except *realMachine) (check func()) {
	lastApply := func(m *realMachine) (r resource.Report) {
		_, text, _ := strings.Cut(m.mustExec("cat", "/var/lib/muster-host/report.a"), " ") // after the checksum
		expect.NoError(f.T, "json.Unmarshal", json.Unmarshal([]byte(text), &r))
		return r
	}
	before := map[*realMachine]resource.Report{}
	for _, m := range f.machines {
		if m != except && m.state() == api.NodeInService {
			before[m] = lastApply(m)
		}
	}
	return func() {
		f.Helper()
		for m, was := range before {
			is := lastApply(m)
			appliedAgain := !is.Started.Equal(was.Started) && is.Trigger == "declaration"
			if is.Generation != was.Generation || appliedAgain {
				f.Errorf("%s applied generation %d (%s) after generation %d, want no apply", m.name, is.Generation, is.Trigger, was.Generation)
			}
		}
	}
}

// serveUpstream runs a DNS server on address that knows one name, example.net, at the same address.
func serveUpstream(t *testing.T, address string) {
	c, err := net.ListenPacket("udp", address+":53")
	expect.NoError(t, "net.ListenPacket", err)
	t.Cleanup(func() { c.Close() })
	go func() {
		for buf := make([]byte, 1500); ; {
			n, from, err := c.ReadFrom(buf)
			if err != nil {
				return
			}
			// RFC 1035, section 4.1: the question follows a header of 12 bytes. The reply repeats the ID and the question.
			name, rest, _ := strings.Cut(string(buf[12:n]), "\x00")
			answer := append(slices.Clone(buf[:2]), "\x81\x80\x00\x01\x00\x00\x00\x00\x00\x00"+name+"\x00"+rest[:4]...)
			if name != "\x07example\x03net" {
				answer[3] |= 3 // NXDOMAIN
			} else if rest[1] == 1 { // type A
				answer[7] = 1 // the number of answers
				answer = append(append(answer, "\xc0\x0c\x00\x01\x00\x01\x00\x00\x00\x00\x00\x04"...), net.ParseIP(address).To4()...)
			}
			c.WriteTo(answer, from)
		}
	}()
}

// The test runs two upstream DNS servers.
const (
	firstUpstream  = segment + "1" // the machines start with it
	leasedUpstream = segment + "2" // a DHCP client switches to it
)

// originalResolvConf is what the machines have before the dns module is added.
const originalResolvConf = "# kept\nnameserver " + firstUpstream + "\noptions rotate ndots:1"

// A dnsFleet is five machines that run the shipped dns module. Two of them are also the clients.
type dnsFleet struct {
	*realFleet
	plain    *realMachine // has only resolv.conf
	resolved *realMachine // runs systemd-resolved
	release  string       // of the web module
}

func dnsDebian(t *testing.T) string {
	return debianWithRepository(t, "bookworm", "knot knot-dnsutils systemd-resolved iproute2 curl dnsmasq")
}

// Clients find the replicas of a web module by name. No request fails during a planned change, and the
// answers outlast the control plane.
func TestPlacedDNS(t *testing.T) {
	testbed.Part(t, "modules")
	root := dnsDebian(t)
	if !inNamespace(t) {
		return
	}
	f := newDNSFleet(t, root)
	f.deploy("a")
	pids := f.serverPIDs()

	f.testLookups()
	f.requireNoFailedRequest("rollout", func() { f.deploy("b") })
	f.requireNoFailedRequest("drain", f.drainReplica)
	f.forceDrainReplica()
	f.requireNoFailedRequest("removal", f.removeReplicaNode)
	f.testHangingReplica()
	f.testMissedChanges()
	f.testNewLease()
	f.resolved.mustExec("systemctl", "restart", "systemd-resolved")
	expect.Equal(t, "the PIDs of the DNS servers after all changes", f.serverPIDs(), pids)

	f.testWithoutControlPlane()
	f.testModuleRemoval()
}

func newDNSFleet(t *testing.T, root string) *dnsFleet {
	f := &dnsFleet{realFleet: newRealFleet(t)}
	f.debian = root
	testbed.ExtendPatience(installPatience)
	f.syncs = true // Knot opens its configuration with O_DSYNC
	hosttest.Run(t, exec.Command("ip", "address", "add", leasedUpstream+"/24", "dev", "muster0"))
	serveUpstream(t, firstUpstream)
	serveUpstream(t, leasedUpstream)
	for range 5 {
		f.addMachine(0).mustExec("sh", "-c", `rm -f /etc/resolv.conf; echo "$0" >/etc/resolv.conf`, originalResolvConf)
	}
	f.plain, f.resolved = f.machines[0], f.machines[1]
	f.plain.mustExec("sh", "-c", "apt-get update && apt-get install -y curl knot-dnsutils")
	f.resolved.mustExec("sh", "-c", "apt-get update && apt-get install -y curl systemd-resolved && "+
		"echo DNS="+firstUpstream+" >>/etc/systemd/resolved.conf && systemctl restart systemd-resolved")
	for _, m := range f.machines {
		m.enroll(nil)
	}
	f.addShippedModule("dns")
	f.waitUntil("every node runs the server", func() bool { return f.countPlaced("dns", 1) == 5 })
	return f
}

// isSettled reports whether three replicas serve the current release, and both clients resolve exactly their addresses.
func (f *dnsFleet) isSettled() bool {
	var serving []string
	for _, m := range f.machines {
		if strings.HasSuffix(m.servingReplica(), f.release) {
			serving = append(serving, m.address)
		}
	}
	return len(serving) == 3 && slices.Equal(f.plain.resolve(webName), serving) && slices.Equal(f.resolved.resolve(webName), serving)
}

// deploy rolls out a release of the web module.
func (f *dnsFleet) deploy(release string) {
	f.release = release
	version := f.addModule(strings.Replace(namedWebModule, "RELEASE", release, 1))
	f.waitUntil("the name resolves to release "+release, func() bool { return f.countPlaced("web", version) == 3 && f.isSettled() })
}

// wantUpstream checks which server answers the machine's questions for other names. Each answers with its own address.
func (f *dnsFleet) wantUpstream(m *realMachine, want string) {
	f.Helper()
	expect.Equal(f.T, "the addresses of example.net on "+m.name, m.resolve("example.net"), []string{want})
}

// serverPIDs returns the process IDs of the clients' DNS servers.
func (f *dnsFleet) serverPIDs() (pids []string) {
	for _, m := range []*realMachine{f.plain, f.resolved} {
		pids = append(pids, m.mustExec("systemctl", "show", "--value", "--property=MainPID", "muster-dns"))
	}
	return pids
}

// replicaHost returns a machine with a replica. It avoids those of the clients if it can.
func (f *dnsFleet) replicaHost() (found *realMachine) {
	for _, m := range f.machines {
		if m.servingReplica() != "" {
			found = m
		}
	}
	return found
}

// failedRequests returns the clients' requests that fail during a change.
func (f *dnsFleet) failedRequests(what string, change func()) []string {
	f.Helper()
	began := time.Now()
	stop := watchByName(f.T, f.plain, f.resolved)
	change()
	requests, failures := stop()
	f.Logf("%s: %d of %d requests failed in %v", what, len(failures), requests, time.Since(began).Round(time.Second))
	return failures
}

func (f *dnsFleet) requireNoFailedRequest(what string, change func()) {
	f.Helper()
	if failures := f.failedRequests(what, change); len(failures) > 0 {
		f.Errorf("%s: these requests failed, want none:\n%s", what, strings.Join(failures, "\n"))
	}
}

// awaitMoved waits until m has a state, and the name resolves to three serving replicas again.
func (f *dnsFleet) awaitMoved(m *realMachine, state api.NodeState) {
	f.Helper()
	f.waitUntil(m.name+" is "+string(state), func() bool { return m.state() == state && f.isSettled() })
}

// Other names go upstream, and the guide's commands work.
func (f *dnsFleet) testLookups() {
	f.wantUpstream(f.plain, firstUpstream)
	f.wantUpstream(f.resolved, firstUpstream)
	guide, err := os.ReadFile("../../../docs/how-to/discover-services.md")
	expect.NoError(f.T, "reading the guide", err)
	commands := testbed.Page{Text: string(guide)}.Blocks("sh")[0]
	f.Log(f.plain.mustExec("sh", "-exc", strings.ReplaceAll(commands, "8080", "7000")))
	srv := f.plain.mustExec("kdig", "@127.0.0.153", "+short", "SRV", "_web._tcp.fleet.internal")
	if n := strings.Count(srv, "0 1 7000 web-"); n != 3 {
		f.Errorf("kdig found %d SRV records of replicas, want 3:\n%s", n, srv)
	}
	f.resolved.mustExec("curl", "--fail", "http://"+webName+":7000/")
}

func (f *dnsFleet) drainReplica() {
	m := f.replicaHost()
	m.transition(lifecycle.Quiesce)
	f.awaitMoved(m, api.NodeQuiesced)
	m.transition(lifecycle.Resume)
}

// A forced drain skips the withdrawal. Whether a request fails depends on how soon the agent acts.
func (f *dnsFleet) forceDrainReplica() {
	m := f.replicaHost()
	f.mustSucceed(f.Admin.DrainNode(f.Context(), m.node, api.Override{Force: true, Reason: "test"}))
	f.awaitMoved(m, api.NodeQuiesced)
	m.transition(lifecycle.Resume)
}

func (f *dnsFleet) removeReplicaNode() {
	m := f.replicaHost()
	m.transition(lifecycle.GracefulRemove)
	f.awaitMoved(m, api.NodeDecommissioned)
}

// A replica that hangs leaves DNS and returns, without an apply on any other node.
func (f *dnsFleet) testHangingReplica() {
	sick := f.replicaHost()
	requireUntouched := f.watchUntouched(sick)
	failures := f.failedRequests("a replica hangs until it has left DNS", func() {
		sick.mustExec("systemctl", "kill", "--signal=STOP", "web")
		f.waitUntil("the unhealthy replica has left DNS", func() bool { return len(f.plain.resolve(webName)) == 2 })
	})
	if len(failures) == 0 { // the other steps rely on clients that notice failures
		f.Error("no request failed while a replica hung, want some to fail")
	}
	sick.mustExec("systemctl", "kill", "--signal=CONT", "web")
	f.waitUntil("it has returned", f.isSettled)
	requireUntouched()
}

// Each of many changes adds a name. One node follows them, and one misses them all and catches up.
func (f *dnsFleet) testMissedChanges() {
	var names []string
	for i := range missedChanges {
		names = append(names, fmt.Sprintf("extra-%d.fleet.internal", i))
	}
	first, last := names[0], names[missedChanges-1]
	addName := func(b *api.Blueprint, i int) {
		zone, name := *b.DNS, fmt.Sprint("extra-", i)
		zone.Records = append(slices.Clip(zone.Records), api.DNSRecord{Placement: name, Module: "extra", Name: name, Address: firstUpstream})
		b.DNS = &zone
	}

	requireUntouched := f.watchUntouched(nil)
	var undo func()
	f.requireNoFailedRequest("many changes", func() {
		undo = f.plain.missChanges(addName)
		f.waitUntil(f.resolved.name+" has the last name", func() bool { return len(f.resolved.resolve(last)) > 0 })
		expect.Empty(f.T, "the addresses of a new name while the agent is stopped", f.plain.resolve(first))
		f.plain.mustExec("systemctl", "start", "muster-host")
		f.waitUntil(f.plain.name+" has caught up", func() bool { return len(f.plain.resolve(last)) > 0 })
	})
	found, _ := f.plain.exec(append([]string{"getent", "hosts"}, names...)...) // it fails if a name is missing
	expect.Equal(f.T, "the number of missed names that resolve", strings.Count(found, ".fleet.internal"), missedChanges)

	undo()
	f.waitUntil("the names are gone", func() bool { return len(f.plain.resolve(first)) == 0 && f.isSettled() })
	requireUntouched()
}

// A DHCP client replaces resolv.conf. The fleet's names must resolve again, and other names must go to the leased server.
func (f *dnsFleet) testNewLease() {
	f.plain.mustExec("sh", "-c", "echo nameserver "+leasedUpstream+" >/etc/resolv.new && mv /etc/resolv.new /etc/resolv.conf")
	f.waitUntil("the server is back in resolv.conf", f.isSettled)
	f.wantUpstream(f.plain, leasedUpstream)
}

// The answers stay the same while the control plane stops, the clients reboot, and the control plane returns.
func (f *dnsFleet) testWithoutControlPlane() {
	f.Close()
	if !f.isSettled() {
		f.Error("the answers changed when the control plane stopped")
	}
	for _, m := range []*realMachine{f.plain, f.resolved} {
		m.powerOff()
		m.powerOn()
	}
	f.waitUntil("rebooted nodes answer without the control plane", f.isSettled)
	f.requireNoFailedRequest("restart of the control plane", func() {
		f.Resume()
		f.waitUntil("the planner has run with every agent connected", func() bool {
			report, at := f.Planning.LastPlan()
			return !at.IsZero() && len(report.Waits)+len(report.Notes) == 0
		})
	})
}

// Removing the module gives each machine its own DNS settings back.
func (f *dnsFleet) testModuleRemoval() {
	expect.NoError(f.T, "RemoveModule", f.Admin.RemoveModule(f.Context(), "dns", "dns"))
	f.waitUntil("the module is gone", func() bool {
		return !slices.ContainsFunc(f.machines, func(m *realMachine) bool {
			_, err := os.Stat(filepath.Join(m.root, "etc/muster-dns"))
			return err == nil
		})
	})
	expect.Equal(f.T, "the resolv.conf that DHCP replaced", f.plain.mustExec("cat", "/etc/resolv.conf"), "nameserver "+leasedUpstream)
	expect.Equal(f.T, "the resolv.conf of another machine", f.machines[2].mustExec("cat", "/etc/resolv.conf"), originalResolvConf)
	expect.NotContains(f.T, "resolvectl status", f.resolved.mustExec("resolvectl", "status"), "muster-dns")
	f.wantUpstream(f.resolved, firstUpstream)
}

// dnsmasq listens on all addresses, so the module cannot run. It must leave port 53 alone while dnsmasq restarts, also
// in a boot, and start once the operator has followed its advice.
func TestPlacedDNSBesideDnsmasq(t *testing.T) {
	testbed.Part(t, "modules")
	root := dnsDebian(t)
	if !inNamespace(t) {
		return
	}
	f := newRealFleet(t)
	f.debian, f.syncs, f.checkPause = root, true, costlyCheckPause
	m := f.addMachine(0)
	m.mustExec("sh", "-c", "apt-get update && apt-get install -y dnsmasq && systemctl start dnsmasq")
	m.enroll(nil)
	f.addShippedModule("dns")
	f.waitUntil("systemd retries the module's server", func() bool { return m.dnsRestarts() > 0 })

	m.mustExec("systemctl", "stop", "dnsmasq")
	m.startDnsmasqLate()

	m.mustExec("systemctl", "disable", "dnsmasq")
	m.powerOff()
	m.powerOn()
	m.startDnsmasqLate()

	f.awaitWarning("dns", "PORT_TAKEN")
	m.mustExec("sh", "-c", "echo bind-dynamic >>/etc/dnsmasq.conf && systemctl restart dnsmasq")
	f.waitUntil("the module's server runs", m.runsFleetDNS)
	m.mustExec("systemctl", "restart", "dnsmasq")
	f.awaitWarningCleared("dns", "PORT_TAKEN")
}

// startDnsmasqLate starts dnsmasq after the module's server has had the chance to take the free port.
func (m *realMachine) startDnsmasqLate() {
	m.Helper()
	before := m.dnsRestarts()
	m.waitUntil("the module's server has tried to start", func() bool { return m.runsFleetDNS() || m.dnsRestarts() >= before+2 })
	m.mustExec("systemctl", "start", "dnsmasq")
}

// dnsRestarts returns how often systemd has restarted the module's server in this boot. The unit's own counter
// would not do, because the agent resets it.
func (m *realMachine) dnsRestarts() int {
	return strings.Count(m.mustExec("journalctl", "--boot", "--output=cat", "--unit=muster-dns"), "Scheduled restart job")
}

func (m *realMachine) runsFleetDNS() bool {
	state, _ := m.exec("systemctl", "is-active", "muster-dns") // it fails for every other state
	return state == "active"
}
