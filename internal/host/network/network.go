// Package network applies the network resource. It writes files for the machine's network
// manager, and reads the result back from the kernel.
package network

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/sys/atomicfile"
)

// A Host is the network of one machine.
type Host struct {
	// Root is prepended to every path. Only tests set it.
	Root string
	// Run runs a command and returns its standard output.
	Run func(command ...string) (string, error)
	// Settle is how long links, LACP and DHCP may take after a change or a boot.
	Settle time.Duration

	fakeKernel func() kernel // in tests
}

// A manager is a service that configures interfaces from files.
type manager struct {
	unit   string
	prefix string // of the paths of muster's files
	mode   fs.FileMode
	// check returns an error that lists the settings which the service lacks.
	check func(*resource.Network) error
	// render returns the files' contents by the rest of their paths.
	render func(*record) map[string]string
	// activate makes the service apply its files. The record is nil once muster has none.
	activate func(*Host, *record) error
}

var managers = []*manager{&networkd, &networkManager}

const (
	// recordFile is in /etc because, like the manager's files, it belongs to one root file system.
	recordFile = "/etc/muster-network.json"
	// settledFile exists once the network has had time to come up in this boot.
	settledFile = "/run/muster-network.settled"
)

// A record is the configuration that the agent last wrote.
type record struct {
	Manager string            `json:"manager"`
	Network *resource.Network `json:"network"`        // with defaults
	MACs    map[string]string `json:"macs,omitempty"` // of bonds, bridges, and whatever declares one
	NICs    map[string]string `json:"nics,omitempty"` // the name of each ethernet's first NIC
	// Addressed holds the MAC addresses of the interfaces that had an IP address before the first
	// change. Later changes keep it, so that a revert restores the same MAC addresses.
	Addressed []string `json:"addressed,omitempty"`
	// FormerMACs holds, by name, the addresses that interfaces have while they declare none: those that
	// bonds and bridges had before the first change, and those that a macaddress has replaced on NICs.
	FormerMACs map[string]string `json:"former_macs,omitempty"`
	// Active is set once the manager has been given the files.
	Active bool `json:"active,omitempty"`
}

func newRecord(n *resource.Network) *record {
	return &record{
		Network: n.WithDefaults(), MACs: map[string]string{}, NICs: map[string]string{},
		FormerMACs: map[string]string{},
	}
}

func (r *record) manager() *manager {
	return managers[max(0, slices.IndexFunc(managers, func(m *manager) bool { return m.unit == r.Manager }))]
}

// load returns the record, or nil if there is none. A damaged one is returned empty, so that
// the network can still be rewritten or removed.
func (h *Host) load() (*record, error) {
	text, err := os.ReadFile(h.Root + recordFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	r := new(record)
	if json.Unmarshal(text, r) != nil || r.Network == nil || r.Network.Validate() != nil {
		r = &record{Manager: r.Manager, Network: new(resource.Network)}
	}
	r.Network = r.Network.WithDefaults()
	return r, nil
}

func (h *Host) save(r *record) error {
	text, _ := json.MarshalIndent(r, "", "  ") // plain data
	return h.write(recordFile, string(text)+"\n", 0o644)
}

func (h *Host) write(name, text string, mode fs.FileMode) error {
	if err := os.MkdirAll(filepath.Dir(h.Root+name), 0o755); err != nil {
		return err
	}
	return atomicfile.Replace(h.Root+name, []byte(text), mode)
}

// files returns muster's files in the form of manager.render.
func (h *Host) files(m *manager) map[string]string {
	all := map[string]string{}
	names, _ := filepath.Glob(h.Root + m.prefix + "*")
	for _, name := range names {
		text, _ := os.ReadFile(name) // an unreadable file differs
		all[strings.TrimPrefix(name, h.Root+m.prefix)] = string(text)
	}
	return all
}

func (h *Host) replaceFiles(m *manager, want map[string]string) error {
	have := h.files(m)
	for name, text := range want {
		if have[name] != text {
			if err := h.write(m.prefix+name, text, m.mode); err != nil {
				return err
			}
		}
		delete(have, name)
	}
	for name := range have {
		if err := errors.Join(os.Remove(h.Root+m.prefix+name), atomicfile.SyncDir(filepath.Dir(h.Root+m.prefix))); err != nil {
			return err
		}
	}
	return nil
}

func (h *Host) isInEffect(r *record) bool {
	return r.Active && maps.Equal(h.files(r.manager()), r.manager().render(r))
}

func (h *Host) do(command ...string) error {
	if _, err := h.Run(command...); err != nil {
		return fmt.Errorf("%s: %w", strings.Join(command, " "), err)
	}
	return nil
}

func (h *Host) driverOf(nic string) string {
	target, err := os.Readlink(h.Root + "/sys/class/net/" + nic + "/device/driver")
	if err != nil {
		return ""
	}
	return filepath.Base(target)
}

// Read returns the state of the network, or nil if the agent has not configured it. The first call
// after a boot waits for the network to come up.
func (h *Host) Read() (resource.State, error) {
	r, err := h.load()
	if r == nil {
		return nil, err
	}
	var k kernel
	if _, unsettled := os.Stat(h.Root + settledFile); unsettled != nil && h.isInEffect(r) {
		k, err = h.settle(r.Network, h.Settle)
		_ = h.addAltNames(k, r.Network) // they last only until a reboot; Put has reported any conflict
	} else {
		k, err = h.readKernel()
	}
	if err != nil {
		return nil, err
	}
	s := k.state(r.Network)
	if s[resource.FieldContent] = "edited"; h.isInEffect(r) && h.hasResolvers(r) {
		s[resource.FieldContent] = r.Network.State()[resource.FieldContent]
	}
	return s, nil
}

// differences returns how the kernel differs from n.
func (k kernel) differences(n *resource.Network) []resource.Difference {
	want := n.State()
	delete(want, resource.FieldContent)
	return resource.Differences(k.state(n), want)
}

// settle waits until the kernel shows n or the time is up, and returns its state.
func (h *Host) settle(n *resource.Network, within time.Duration) (kernel, error) {
	defer h.write(settledFile, "", 0o644) // without it, the next Read only waits again
	for deadline := time.Now().Add(within); ; time.Sleep(min(time.Second, h.Settle/10)) {
		k, err := h.readKernel()
		if err != nil || len(k.differences(n)) == 0 || time.Now().After(deadline) {
			return k, err
		}
	}
}

// Put configures the network and waits until the kernel shows it.
func (h *Host) Put(n *resource.Network) error {
	old, err := h.load()
	if err != nil {
		return err
	}
	k, err := h.readKernel()
	if err != nil {
		return err
	}
	r := newRecord(n)
	n = r.Network
	if old == nil { // a later change may be a revert, which must not be refused
		if r.Manager, err = h.findManager(); err != nil {
			return err
		}
		if err := k.checkNICs(n); err != nil {
			return err
		}
		r.Addressed, r.FormerMACs = k.addressedMACs(), k.generatedMACs()
	} else {
		r.Manager, r.Addressed = old.Manager, old.Addressed
		maps.Copy(r.FormerMACs, old.FormerMACs)
	}
	if old != nil && reflect.DeepEqual(old.Network, r.Network) && h.isInEffect(old) && k.isOnlyCabling(n) {
		if !h.hasResolvers(old) {
			err = h.setResolvers(old)
		}
		return errors.Join(err, k.verify(n)) // configuring it again would only interrupt the links that work
	}
	if err := r.manager().check(n); err != nil { // what a revert returns to has passed this before
		return err
	}
	r.identify(k)
	if err := h.switchTo(k, old, r); err != nil {
		return err
	}
	return h.await(r)
}

// identify records the names and MAC addresses that the manager's files need.
func (r *record) identify(k kernel) {
	for _, l := range r.Network.Links() {
		if l.Type == resource.LinkBond || l.Type == resource.LinkBridge || l.MACAddress != "" {
			r.MACs[l.ID] = k.inheritedMAC(r, l.ID)
		}
		if l.Type != resource.LinkEthernet {
			continue
		}
		for _, d := range k.devices(r.Network, l.ID) {
			r.NICs[l.ID] = cmp.Or(r.NICs[l.ID], d.name)
			switch {
			case l.MACAddress == "":
				delete(r.FormerMACs, d.name)
			case r.FormerMACs[d.name] != "":
			case d.master != "": // a bond may have replaced its address
				r.FormerMACs[d.name] = d.permanentMAC
			default:
				r.FormerMACs[d.name] = d.mac
			}
		}
	}
}

// await waits until the kernel shows the network of r, which the manager has been given. A manager tries
// only once to put an interface in its bond, which fails if the interface comes up at that moment, so it
// gets a second attempt.
func (h *Host) await(r *record) error {
	first := h.Settle / 4
	k, err := h.settle(r.Network, first)
	if err == nil && k.lacksMember(r.Network) {
		err = r.manager().activate(h, r)
	}
	if err == nil {
		k, err = h.settle(r.Network, h.Settle-first)
	}
	if err != nil {
		return err
	}
	return k.verify(r.Network)
}

// switchTo replaces the configuration old, which may be nil. The record is written first, so that
// an interrupted change is finished or removed later.
func (h *Host) switchTo(k kernel, old, r *record) error {
	m := r.manager()
	if err := h.save(r); err != nil {
		return err
	}
	if err := h.replaceFiles(m, m.render(r)); err != nil {
		return err
	}
	h.resetLeftovers(k, old, r.Network)
	nameErr := h.addAltNames(k, r.Network)
	if err := m.activate(h, r); err != nil {
		return err
	}
	if err := errors.Join(nameErr, h.restoreMACs(k, old, r.Network), h.setResolvers(r)); err != nil {
		return err
	}
	r.Active = true
	return h.save(r)
}

// Remove returns the interfaces to the machine's own configuration.
func (h *Host) Remove() error {
	old, err := h.load()
	if old == nil {
		return err
	}
	k, err := h.readKernel()
	if err != nil {
		return err
	}
	// Deleting takes no free space, so a full disk cannot prevent a revert to no network.
	if err := h.replaceFiles(old.manager(), nil); err != nil {
		return err
	}
	h.resetLeftovers(k, old, new(resource.Network))
	if err := old.manager().activate(h, nil); err != nil {
		return err
	}
	none := &record{Network: new(resource.Network)}
	if err := errors.Join(h.restoreMACs(k, old, none.Network), h.setResolvers(none)); err != nil {
		return err
	}
	return errors.Join(os.Remove(h.Root+recordFile), atomicfile.SyncDir(filepath.Dir(h.Root+recordFile)))
}

func (h *Host) findManager() (string, error) {
	var units []string
	for _, m := range managers {
		if h.do("systemctl", "is-active", "--quiet", m.unit) == nil {
			return m.unit, nil
		}
		units = append(units, m.unit)
	}
	return "", fmt.Errorf("cannot configure the network: it needs %s to be running; enable one, or declare this system's own network files instead", strings.Join(units, " or "))
}

// resetLeftovers undoes what a network manager leaves behind when its files change from old to n: it
// neither deletes nor reconfigures a bond or VLAN, nor resets a NIC that it no longer manages.
// Failures are ignored, because the manager must run in any case and the result is verified.
func (h *Host) resetLeftovers(k kernel, old *record, n *resource.Network) {
	old = cmp.Or(old, &record{Network: new(resource.Network)})
	was := old.Network
	h.dropRules(k, was, n)
	declared := map[*device]resource.Link{}
	for _, l := range n.Links() {
		for _, d := range k.devices(n, l.ID) {
			if declared[d] = l; l.Type != resource.LinkEthernet && k.mustRecreate(d, l, was, n) {
				h.ip("link", "delete", "dev", d.name)
			} else {
				h.dropUndeclared(d, l)
			}
		}
	}
	for _, l := range was.Links() {
		for _, d := range k.devices(was, l.ID) {
			now, stays := declared[d]
			if !stays && d.isVirtual() {
				h.ip("link", "delete", "dev", d.name)
				continue
			}
			if l.Master != now.Master {
				h.ip("link", "set", "dev", d.name, "nomaster")
			}
			lostLeaseMTU := l.UsesLeaseMTU() && !now.UsesLeaseMTU() && d.mtu != ethernetMTU
			if (l.MTU != 0 || lostLeaseMTU) && now.MTU == 0 {
				h.ip("link", "set", "dev", d.name, "mtu", strconv.Itoa(ethernetMTU))
			}
			// another client's lease
			if l.DHCP4 && (l.DHCPIdentifier != now.DHCPIdentifier || l.MACAddress != now.MACAddress) {
				h.ip("-4", "address", "flush", "dev", d.name, "dynamic")
			}
			if hasSTP(was, l.ID) && !hasSTP(n, l.ID) { // until then, the kernel refuses a short forward delay
				h.ip("link", "set", "dev", d.name, "type", "bridge", "stp_state", "0")
			}
			if !stays {
				h.ip("route", "flush", "dev", d.name, "table", "all", "proto", "static")
				h.ip("-6", "route", "flush", "dev", d.name, "table", "all", "proto", "static")
				h.ip("address", "flush", "dev", d.name, "scope", "global")
			}
		}
	}
}

// restoreMACs undoes each macaddress of a NIC that old has and n lacks. It must follow the manager's
// activation, or the manager would apply old again when the link comes back.
func (h *Host) restoreMACs(k kernel, old *record, n *resource.Network) (err error) {
	if old == nil {
		return nil
	}
	isSet := map[*device]bool{} // by n, or by a bond in n
	for _, l := range n.Links() {
		_, inBond := n.Bonds[l.Master]
		for _, d := range k.devices(n, l.ID) {
			isSet[d] = l.MACAddress != "" || inBond
		}
	}
	for id, e := range old.Network.Ethernets {
		for _, d := range k.devices(old.Network, id) {
			mac := old.FormerMACs[d.name]
			if e.MACAddress == "" || isSet[d] || mac == "" ||
				h.do("ip", "link", "set", "dev", d.name, "address", mac) == nil {
				continue
			}
			h.ip("link", "set", "dev", d.name, "down") // some drivers insist
			err = errors.Join(err, h.do("ip", "link", "set", "dev", d.name, "address", mac))
			h.ip("link", "set", "dev", d.name, "up")
		}
	}
	return err
}

// ip runs ip(8), and ignores a failure.
func (h *Host) ip(args ...string) { _, _ = h.Run(append([]string{"ip"}, args...)...) }

const ethernetMTU = 1500

// dropRules removes the rules that was has and n lacks, for the same reason as dropUndeclared.
func (h *Host) dropRules(k kernel, was, n *resource.Network) {
	kept := map[string]bool{}
	for _, r := range allRules(n) {
		kept[r.String()] = true
	}
	for _, declared := range allRules(was) {
		if r, exists := k.findRule(declared); exists && !kept[declared.String()] {
			version := map[bool]string{false: "-4", true: "-6"}[r.IsIPv6()]
			h.ip(append([]string{version, "rule", "delete"}, strings.Fields(r.String())...)...)
		}
	}
}

func allRules(n *resource.Network) (all []resource.RoutingRule) {
	for _, l := range n.Links() {
		all = append(all, l.RoutingPolicy...)
	}
	return all
}

// dropUndeclared removes the routes and addresses of d that l lacks. The network manager would do
// so a moment later, when the agent might already have confirmed the change through one of them.
func (h *Host) dropUndeclared(d *device, l resource.Link) {
	for _, r := range d.routes {
		// systemd-networkd keeps a lease's routes across a restart, and would add the new ones beside them.
		if r.origin == fromStatic && !slices.ContainsFunc(l.AllRoutes(), r.is) || bool(l.DHCP4) && r.defies(l.DHCP()) {
			h.ip(slices.Concat([]string{"route", "delete"}, strings.Fields(r.String()), []string{"dev", d.name})...)
		}
	}
	for _, a := range d.addresses {
		have, local := a.Prefix, a.Addr()
		declared := slices.ContainsFunc(l.Addresses, func(text string) bool { return netip.MustParsePrefix(text) == have })
		automatic := bool(l.DHCP4)
		if local.Is6() {
			automatic = l.Master == "" && l.HasIPv6LinkLocal() && bool(l.DHCP6 || l.AcceptRA == nil || *l.AcceptRA)
		}
		isBuiltIn := local.IsLoopback() || local.IsLinkLocalUnicast() && (local.Is4() || l.HasIPv6LinkLocal())
		if !declared && !isBuiltIn && !(a.dynamic && automatic) {
			h.ip("address", "delete", have.String(), "dev", d.name)
		}
	}
}

// mustRecreate reports whether d cannot be changed into l in place. A bridge always can, which
// keeps its guests connected.
func (k kernel) mustRecreate(d *device, l resource.Link, was, n *resource.Network) bool {
	want := n.State()
	differs := func(property string) bool {
		value := want[resource.LinkField(l.ID, property)]
		return value != "" && value != k.property(n, l, d, property)
	}
	switch {
	case d.kind != l.Type:
		return true
	case l.Type == resource.LinkBond:
		return !reflect.DeepEqual(was.Bonds[l.ID].Parameters, n.Bonds[l.ID].Parameters) || differs(resource.LinkMode)
	case l.Type == resource.LinkVLAN:
		a, b := was.VLANs[l.ID], n.VLANs[l.ID]
		return a.ID != b.ID || a.Link != b.Link || a.MTU != b.MTU || a.MACAddress != b.MACAddress || differs(resource.LinkTag)
	}
	return false
}

// addAltNames gives each NIC its set-name as an alternative name. Renaming would take its link down,
// and udev cannot rename the boot NIC at all.
func (h *Host) addAltNames(k kernel, n *resource.Network) (err error) {
	for id, e := range n.Ethernets {
		for _, d := range k.devices(n, id) {
			if e.SetName != "" && e.SetName != d.name && !slices.Contains(d.altNames, e.SetName) {
				err = errors.Join(err, h.do("ip", "link", "property", "add", "dev", d.name, "altname", e.SetName))
			}
		}
	}
	return err
}

// checkNICs returns an error if a NIC that n needs does not exist. A bond needs only one member,
// so that a machine with a failed NIC gets its network in a new root file system.
func (k kernel) checkNICs(n *resource.Network) error {
	exists := func(id string) bool { return len(k.devices(n, id)) > 0 }
	for _, l := range n.Links() {
		if l.Type == resource.LinkEthernet && !bool(l.Optional) && !exists(l.ID) && !slices.ContainsFunc(n.Bonds[l.Master].Interfaces, exists) {
			return k.missingError(l.ID)
		}
	}
	return nil
}

func (k kernel) missingError(id string) error {
	return fmt.Errorf("no NIC matches the ethernet %s; correct it or mark it optional. This machine has %s", id, k.describeNICs())
}

// lacksMember reports whether an interface that exists and has a carrier is not in its bond or bridge.
func (k kernel) lacksMember(n *resource.Network) bool {
	is := k.state(n)
	return slices.ContainsFunc(k.differences(n), func(d resource.Difference) bool {
		id, property := splitField(d.Field)
		return property == resource.LinkMaster && d.Is != missing && is[resource.LinkField(id, resource.LinkState)] != noCarrier
	})
}

// isOnlyCabling reports whether every difference from n is due to a NIC, a cable or a switch.
func (k kernel) isOnlyCabling(n *resource.Network) bool {
	is := k.state(n)
	return !slices.ContainsFunc(k.differences(n), func(d resource.Difference) bool {
		id, property := splitField(d.Field)
		_, isNIC := n.Ethernets[id]
		return !(isNIC && d.Is == missing || is[resource.LinkField(id, resource.LinkState)] == noCarrier || property == resource.LinkPartner || property == resource.LinkLease)
	})
}

func splitField(field string) (id, property string) {
	i := strings.LastIndexByte(field, '.')
	return field[:i], field[i+1:]
}

// verify returns an error that explains the most basic difference between the kernel and n.
func (k kernel) verify(n *resource.Network) error {
	all := k.differences(n)
	for _, l := range n.Links() { // lower interfaces come first
		for _, property := range properties {
			i := slices.IndexFunc(all, func(d resource.Difference) bool { return d.Field == resource.LinkField(l.ID, property) })
			switch {
			case i < 0:
			case all[i].Is == missing && l.Type == resource.LinkEthernet:
				return k.missingError(l.ID)
			case all[i].Is == missing:
				return fmt.Errorf("the %s %s was not created; check that the kernel has its module, and the network manager's journal", l.Type, l.ID)
			case all[i].Is == noCarrier:
				return fmt.Errorf("%s has no carrier; check the cables and the switch, or mark it optional", l.ID)
			case property == resource.LinkPartner:
				return fmt.Errorf("%s has no LACP partner; configure its switch ports as one LACP group, or use the mode %s", l.ID, resource.BondActiveBackup)
			case property == resource.LinkLease:
				return fmt.Errorf("%s got no address by DHCP; check its VLAN and the DHCP server", l.ID)
			default:
				return fmt.Errorf("%s is %s and should be %s; check the network manager's journal", all[i].Field, cmp.Or(all[i].Is, "nothing"), all[i].Want)
			}
		}
	}
	return nil
}
