package registration

import (
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/installcheck"
	"muster.internal/internal/domain/inventory"
)

var machineByMACQuery = db.Define("registrations/other-by-mac", `
SELECT m.server_uuid FROM evidence e JOIN machines m ON m.machine_id = e.machine_id
WHERE e.kind = 'mac' AND e.value = $2 AND m.state = 'known' AND m.server_uuid <> $1 LIMIT 1`)

// checkRequirements checks whether the cloud image, the cloud-init user data and the network
// configuration of setup plan p will work on the machine, and records the findings in p.Requirements. The
// plan's disks must have been chosen. It returns the parsed user data, or an error for a mistake that
// rules out the plan.
func checkRequirements(p api.SetupPlan, v api.ImageVariant, in SetupInputs, q api.SetupRequest,
	network *resource.NetworkFile) (installcheck.UserData, error) {
	userData, err := installcheck.CheckUserData(p.Requirements, q.UserData)
	if err != nil {
		return userData, err
	}
	for _, name := range userData.Hostnames {
		if name != inventory.Hostname(p.Hostname) {
			p.Requirements.Get(api.RequireUserData).AddFault(fmt.Sprintf(
				"the user data names the system %s, but the node will be %s; remove that key, and use --hostname", name, p.Hostname))
		}
	}
	if err := installcheck.CheckHardware(p.Requirements, p.Image.Name, v, in.Hardware); err != nil {
		return userData, err
	}
	checkBootLoader(p, in)
	checkLogin(p, userData)
	site := in.Site
	site.Policy, site.MAC, site.NICs = in.Policy, in.MAC, in.Drivers.NICs
	for _, disk := range p.Members() { // the disks of a mirror may need different drivers
		if err := installcheck.CheckImage(p.Requirements, p.Image.Name, v, installcheck.Machine{
			Disk: disk, Controllers: in.Drivers.Controllers[disk.Path], NICs: in.Drivers.NICs, Modules: in.Drivers.Modules,
			Needed: site.NeededNICs(network.Network), Links: network.Links(),
		}); err != nil {
			return userData, err
		}
	}
	if v.System == nil || v.System.NetworkDisabledBy == "" {
		return userData, installcheck.CheckNetwork(p.Requirements, network, site)
	}
	ignored := "the image's " + v.System.NetworkDisabledBy + " makes cloud-init ignore the planned network"
	if q.Network != "" {
		return userData, api.Invalid("network", "%s; remove that setting and import the image again", ignored)
	}
	p.Requirements.Get(api.RequireNetwork).AddUnchecked(ignored + ", so the node connects only if the image configures one itself")
	return userData, nil
}

// checkBootLoader records in the plan's requirements what muster cannot verify about booting the image:
// its signatures under Secure Boot, and which disk a BIOS boots. It does not check whether the image
// supports the machine's boot mode (BIOS or UEFI), because chooseVariant has done that.
func checkBootLoader(p api.SetupPlan, in SetupInputs) {
	r := p.Requirements.Get(api.RequireBootLoader)
	if in.SecureBoot == api.SecureBootOn {
		r.AddUnchecked("Secure Boot is on: the image boots only if its shim and GRUB are signed and recent")
	}
	if in.Firmware == "bios" && slices.ContainsFunc(p.Unused, func(u api.UnusedDisk) bool { return !u.Removable }) {
		disks := p.Members()
		if p.InstallsMirror() {
			r.AddUnchecked("BIOS boots the first hard disk that it can; make sure that " + disks[0].Describe() + " and " +
				disks[1].Describe() + " come first")
		} else {
			r.AddUnchecked("BIOS boots only its first hard disk; make sure that is " + disks[0].Describe())
		}
	}
	r.Checked()
}

// checkLogin records in the plan's requirements whether anybody will be able to log in to the new system.
func checkLogin(p api.SetupPlan, userData installcheck.UserData) {
	r := p.Requirements.Get(api.RequireLogin)
	switch hasKeys := len(p.Install.SSHKeys) > 0; {
	case !hasKeys && p.Install.UserDataSize == 0:
		r.AddFault("nobody will be able to log in: the setup has no SSH key and no user data; add a key with --ssh-key")
	case !hasKeys:
		r.AddUnchecked("whether the user data lets anybody log in; the setup has no SSH key")
	case userData.DropsDefaultUser:
		r.AddFault(`the SSH keys will not work: they are for the image's default user, which the user data's "users" leaves out; ` +
			`add "- default" to that list`)
	}
	r.Checked()
}

// findSite returns facts about the network that a machine boots from: the machine's address and boot
// records, whether its booter is a DHCP proxy, and whether the control plane's URL has a host name that
// needs DNS. booter is the machine's booter, or nil.
func (s *Service) findSite(m *store.Machine, booter *api.BooterStatus) (site installcheck.Site) {
	if control, err := url.Parse(s.URL); err == nil {
		site.NeedsDNS = net.ParseIP(control.Hostname()) == nil
	}
	site.Address, _ = netip.ParseAddr(m.Registration.SourceAddress) // without an address, the network counts as unchecked
	for _, b := range m.BootRecords {
		site.Records = append(site.Records, b.BootRecord)
	}
	site.Proxy = booter != nil && booter.Proxy
	return site
}

// findBooterOf returns the status of the booter to which a machine is connected, or nil if there is none.
func findBooterOf(from db.Querier, m *store.Machine) (*api.BooterStatus, error) {
	booters, err := store.FindBooters(from)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(booters, func(b api.BooterStatus) bool { return b.Booter == m.Registration.Bus.Booter })
	if i < 0 {
		return nil, nil
	}
	return &booters[i], nil
}

// checkBooterCanServe returns a problem if the booter, which may be nil, would reject a cloud image's manifest.
// The setup would then wait for the image until its deadline.
func checkBooterCanServe(booter *api.BooterStatus, image api.Image) error {
	// A release reports its version, so a status without one is no evidence of an old booter.
	isOld := booter != nil && booter.Version != "" && booter.Capability < api.ImageNeedsCapability
	if !isOld {
		return nil
	}
	for _, v := range image.Variants {
		if v.System == nil {
			continue
		}
		if v.System.X86Level != 0 || v.System.MemoryMiB != 0 {
			return api.Invalid("image", "booter %s is too old to serve %s, which a newer muster has imported; "+
				"upgrade muster-booter there", booter.Booter, image.Name)
		}
	}
	return nil
}

var registeredFromQuery = db.Define("registrations/by-source",
	`SELECT server_uuid, hostname FROM registrations
WHERE state = 'approved' AND source = $1 AND server_uuid <> $2 LIMIT 1`)

// checkAgainstFleet returns a problem if the machine, once installed, would have the MAC address,
// hostname or IP address of another machine.
func checkAgainstFleet(from db.Querier, now time.Time, in SetupInputs, userData installcheck.UserData, links []resource.Link,
	addresses []netip.Addr) error {
	self := in.Registration.ServerUUID
	var uuid, hostname string
	for _, l := range links {
		mac := strings.ToLower(l.MACAddress)
		if mac == "" {
			continue
		}
		found, err := from.Get(machineByMACQuery, []any{self, mac}, &uuid)
		if err != nil {
			return err
		}
		if found {
			return api.Problemf(api.CodeConflict, "interface %s would take the MAC address %s of machine %s; "+
				"remove its macaddress", l.ID, mac, uuid)
		}
	}
	for _, name := range userData.Hostnames {
		owner, err := store.FindHostnameOwner(from, name, self)
		if err != nil {
			return err
		}
		if owner != nil {
			return api.Invalid("user_data", "it sets the hostname %s, which %s; remove that key, and use --hostname",
				name, owner.Describe())
		}
	}
	for _, at := range addresses {
		if err := netboot.CheckAddressUnused(from, now, "network", at, addressUser(in.Registration, in.MAC)); err != nil {
			return err
		}
		if in.BootRecord != nil && in.BootRecord.Address == at.String() {
			continue // the machine is using this address now, even if another machine once joined from it
		}
		found, err := from.Get(registeredFromQuery, []any{at.String(), self}, &uuid, &hostname)
		if err != nil {
			return err
		}
		if found {
			return api.Problemf(api.CodeConflict, "machine %s (%s) joined the fleet from %s; choose another address",
				hostname, uuid, at)
		}
	}
	return nil
}

func addressUser(r api.Registration, bootMAC string) netboot.AddressUser {
	return netboot.AddressUser{ServerUUID: r.ServerUUID, MACs: append([]string{bootMAC}, r.MACs...)}
}

// saveInstall stores the static addresses and user data of an approval, in place of those of an earlier
// setup, and clears what was recorded about the first boot after that earlier setup. If two concurrent
// approvals want the same address, the second fails here.
func saveInstall(t *store.Tx, m *store.Machine, a Approval) error {
	user := addressUser(m.Registration.Registration, m.Registration.AnnouncedMAC)
	if err := netboot.SaveStaticAddresses(t, user, a.Addresses); err != nil {
		return err
	}
	if err := t.ResetFirstBoot(m); err != nil {
		return err
	}
	return t.SaveUserData(m.UUID, a.UserData)
}
