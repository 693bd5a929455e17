package boot

import (
	"crypto/sha1"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"muster.internal/api"
)

// smartOS boots an illumos kernel with a boot archive. The kernel locates its modules
// from its own path, which must end in platform/i86pc/….
type smartOS struct{}

const (
	smartUnix    = "platform/i86pc/kernel/amd64/unix"
	smartArchive = "platform/i86pc/amd64/boot_archive"
	smartHash    = "platform/i86pc/amd64/boot_archive.hash"
	// NetworkingPath and NodeConfigPath are the paths of a SmartOS machine's
	// configuration files, relative to the machine's base URL on the booter. SmartOS makes both
	// files available in /system/boot.
	NetworkingPath = "networking.json"
	NodeConfigPath = "node.config"
	// HashSuffix is appended to a path to get the file's hash.
	HashSuffix = ".hash"
)

// fileRole returns which of the image's files a requested path refers to, or "" if none.
func (smartOS) fileRole(d *Decision, path string) string {
	rest, ok := strings.CutPrefix(path, "os/"+d.Image.Name+"/")
	switch {
	case ok && rest == smartUnix:
		return "unix"
	case ok && rest == smartArchive:
		return "boot_archive"
	case ok && rest == smartHash:
		return "hash"
	}
	return ""
}

// render writes the iPXE commands that load SmartOS's kernel and boot modules. It never emits the
// property destroy_zpools. It allows pool import only on a node's normal
// boot, because SmartOS imports every pool it finds. In rescue mode it omits everything
// that the boot record and boot policy add.
func (smartOS) render(w *script, in input) {
	os := w.url + "/os/" + in.Image.Name + "/"
	w.requireFile(in.Variant, "unix")
	w.requireFile(in.Variant, "boot_archive")
	w.writeDownload("kernel", os+smartUnix+" -B "+bootProperties(w, in))
	w.writeDownload("module", os+smartArchive+" type=rootfs name=ramdisk")
	if in.Mode == Rescue {
		return
	}
	if w.fileURL(in.Variant, "hash") != "" {
		w.writeDownload("module", os+smartHash+" type=hash name=ramdisk")
	}
	var names []string
	if in.Address.IsValid() { // otherwise SmartOS uses the site's DHCP server
		names = append(names, NetworkingPath)
	}
	config, err := NodeConfig(in.Decision)
	if err != nil {
		w.failf("%w", err)
	}
	if len(config) > 0 {
		names = append(names, NodeConfigPath)
	}
	for _, n := range names {
		w.writeDownload("module", w.url+"/"+n+" type=file name="+n)
		w.writeDownload("module", w.url+"/"+n+HashSuffix+" type=hash name="+n)
	}
}

// bootProperties returns the value of the kernel's -B option. It ends with root_shadow, the root
// password hash. That secret is passed as a boot property and not in a file, because SmartOS reads it
// before it reads any file.
func bootProperties(w *script, in input) string {
	managed := []string{"admin_nic=" + in.MAC.String(), "rabbitmq=" + in.site.bus()}
	if n := in.rec.Networking; n != nil && api.ValidHostname(n.Hostname) && in.Mode != Rescue {
		managed = append(managed, "hostname="+n.Hostname)
	}
	if in.rec.AssignedUUID != "" && in.Mode != Rescue {
		managed = append(managed, "override_uuid="+in.rec.AssignedUUID)
	}
	if in.Mode != Node {
		managed = append(managed, "noimport=true")
	}
	props := slices.Concat(in.Variant.Args, in.kernelArgs(), managed)
	for i, p := range props {
		w.checkValue("boot property", p)
		if reason := propertyFault(p); reason != "" {
			w.failf("boot property %.80q is not allowed: %s", p, reason)
		}
		name, value, _ := strings.Cut(p, "=")
		if strings.Contains(value, ",") { // an unquoted comma would start another property
			props[i] = name + `="` + value + `"`
		}
	}
	if in.x.RootShadow != "" && in.Mode == Node {
		if !ValidShadow(in.x.RootShadow) {
			w.failf("the root password hash is not valid as a boot property") // never include the hash in an error
		}
		props = append(props, "root_shadow='"+in.x.RootShadow+"'")
	}
	return strings.Join(props, ",")
}

// propertyFault returns why p is not a valid -B property, or "".
func propertyFault(p string) string {
	name, value, ok := strings.Cut(p, "=")
	switch {
	case !ok || value == "":
		return "it must have the form NAME=VALUE"
	case strings.Contains(value, "="):
		return "the platform truncates the value at the second equal sign"
	}
	for i := range len(name) {
		c := name[i]
		isLetter := isLower(c) || isUpper(c)
		mayFollow := isDigit(c) || strings.IndexByte("_-.", c) >= 0
		if !isLetter && (i == 0 || !mayFollow) {
			return "its name must be letters, digits and _ - . and start with a letter"
		}
	}
	if name == "" {
		return "it must have the form NAME=VALUE"
	}
	return ""
}

// FileHash returns a file's hash in the format of a boot module of type hash. It
// detects corruption but provides no security.
func FileHash(b []byte) []byte {
	sum := sha1.Sum(b)
	return []byte(hex.EncodeToString(sum[:]) + "\n")
}

// Networking returns the networking.json of a SmartOS machine, which configures its
// admin NIC with the reserved address. With this file SmartOS does not use DHCP.
func Networking(d Decision, rec *api.BootRecord) ([]byte, error) {
	type tag struct {
		Name string `json:"name"`
		MAC  string `json:"mac"`
		MTU  int    `json:"mtu"`
	}
	type vnic struct {
		MAC      string   `json:"mac"`
		IP       string   `json:"ip"`
		Netmask  string   `json:"netmask"`
		Gateway  string   `json:"gateway,omitempty"`
		VLAN     int      `json:"vlan_id"`
		Tag      string   `json:"nic_tag"`
		Provides []string `json:"nic_tags_provided"`
		Primary  bool     `json:"primary"`
	}
	if !d.Address.IsValid() {
		return nil, fmt.Errorf("machine %s has no address", d.MAC)
	}
	var netmask [4]byte
	binary.BigEndian.PutUint32(netmask[:], ^uint32(0)<<(32-d.Address.Bits()))
	n := vnic{MAC: d.MAC.String(), IP: d.Address.Addr().String(), Tag: "admin", Provides: []string{"admin"}, Primary: true,
		Netmask: netip.AddrFrom4(netmask).String()}
	if d.Gateway.IsValid() {
		n.Gateway = d.Gateway.String()
	}
	out := struct {
		Hostname  string   `json:"hostname,omitempty"`
		Site      string   `json:"datacenter_name,omitempty"`
		Domain    string   `json:"dns_domain,omitempty"`
		AdminTag  string   `json:"admin_tag"`
		Tags      []tag    `json:"nictags"`
		VNICs     []vnic   `json:"vnics"`
		Resolvers []string `json:"resolvers"`
	}{AdminTag: "admin", Tags: []tag{{"admin", n.MAC, 1500}}, VNICs: []vnic{n}, Resolvers: []string{},
		Site: d.NodeConfig["datacenter_name"], Domain: d.NodeConfig["dns_domain"]}
	if rec.Networking != nil && api.ValidHostname(rec.Networking.Hostname) {
		out.Hostname = rec.Networking.Hostname
	}
	out.Resolvers = append(out.Resolvers, formatDNS(d.DNS)...)
	return json.MarshalIndent(out, "", "  ")
}
