package boot

import (
	"encoding/hex"
	"net/netip"
	"strings"
	"time"

	"muster.internal/api"
)

const (
	// GRUBConfigPath is where Debian's signed GRUB looks for its configuration. The path is
	// part of the signed file, so it cannot name the machine.
	GRUBConfigPath = "/grub/" + GRUBConfigName
	// GRUBConfigName is the name of GRUB's configuration file, as boot traces show it.
	GRUBConfigName = "grub.cfg"
	// GRUBScriptPath is the path of GRUB's boot script, relative to a machine's URL.
	GRUBScriptPath = "script.grub"
)

// GRUBConfig returns GRUB's first-stage script, which requests the machine's boot script as StartScript
// does for iPXE. It is the same for every machine. It repeats the request and finally reboots. It must
// never just end, because GRUB would then wait at its prompt forever.
//
// GRUB cannot escape a URL. The serial numbers are therefore the last parameters, end before
// the first unprintable character, and have only their spaces replaced. If the booter is a
// proxy, GRUB also reports its DHCP lease. GRUB can read the lease's options only in hex.
func GRUBConfig(s Site, proxy bool) []byte {
	readLease, lease := "", ""
	if proxy {
		readLease = `net_get_dhcp_option mask $net_default_interface 1 hex
net_get_dhcp_option routers $net_default_interface 3 hex
net_get_dhcp_option dns $net_default_interface 6 hex
`
		lease = "&ip=$net_default_ip&mask=$mask&routers=$routers&dns=$dns"
	}
	return []byte(`echo "muster: $net_default_mac asks what to boot"
` + readLease + `smbios --type 1 --get-uuid 8 --set uuid
smbios --type 1 --get-string 7 --set serial
smbios --type 2 --get-string 7 --set board
regexp --set 1:query '^([ -~]*)' "uuid=$uuid&cpu=$grub_cpu` + lease + `&serial=$serial&board=$board"
while regexp --set 1:head --set 2:tail '^([^ ]*) (.*)$' "$query"; do set query="$head%20$tail"; done
for try in 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20; do
source "` + grubDevice(s) + `/boot/$net_default_mac/` + GRUBScriptPath + `?$query"
echo "muster: nothing to boot yet, asking again"
sleep 3
done
echo "muster: still nothing to boot, starting over; muster boot show $net_default_mac says why"
reboot
`)
}

// grubDevice returns GRUB's name for the booter's HTTP server.
func grubDevice(s Site) string {
	if s.HTTP.Port() == 80 {
		return "(http," + s.HTTP.Addr().String() + ")"
	}
	return "(http," + s.HTTP.String() + ")"
}

// A GRUBQuery is what GRUBConfig reports about a machine. Its values are untrusted.
type GRUBQuery struct {
	UUID, CPU, Serial, BoardSerial string

	lease siteLease // zero unless the booter is a proxy
}

// ParseGRUBQuery parses the query string of a request for GRUBScriptPath.
func ParseGRUBQuery(query string) GRUBQuery {
	// Split off the serial numbers first. GRUB escapes only their spaces, so they may contain "&".
	query, serial, _ := strings.Cut(query, "&serial=")
	serial, board, _ := strings.Cut(strings.ReplaceAll(serial, "%20", " "), "&board=")
	values := map[string]string{}
	for pair := range strings.SplitSeq(query, "&") {
		name, value, _ := strings.Cut(pair, "=")
		values[name] = value
	}
	q := GRUBQuery{UUID: values["uuid"], CPU: values["cpu"], Serial: serial, BoardSerial: board}
	ip, mask := parse4(values["ip"]), hexAddresses(values["mask"], 1)
	if ip.IsValid() && mask != "" {
		q.lease = siteLease{
			address: ip.String() + "/" + mask,
			gateway: hexAddresses(values["routers"], 1),
			dns:     hexAddresses(values["dns"], 3),
		}
	}
	return q
}

// hexAddresses decodes a DHCP option from hex, and returns up to limit of its IPv4 addresses,
// comma-separated.
func hexAddresses(option string, limit int) string {
	var all []string
	for b, _ := hex.DecodeString(option); len(b) >= 4 && len(all) < limit; b = b[4:] {
		all = append(all, netip.AddrFrom4([4]byte(b)).String())
	}
	return strings.Join(all, ",")
}

// GRUBRefusal returns the body of an error response to a request for GRUBScriptPath. GRUB
// runs the body whatever the status is.
func GRUBRefusal(reason string) string { return "echo " + grubQuote("muster: "+reason) }

// grubScriptUnit is the block size in bytes to which a boot script is padded. After HTTP boot, GRUB
// requests the script twice: first to learn its size, and then to read no more than that size. Only
// the script of the second request contains a single-use secret, so without padding it would be longer
// than the size that GRUB was told.
const grubScriptUnit = 4096

// Render returns the boot script for the GRUB that sent q, as the function Render does for
// iPXE. If the boot fails, the first-stage script from GRUBConfig requests this script again.
func (q GRUBQuery) Render(d Decision, rec *api.BootRecord, s Site, now time.Time, x Extra) ([]byte, error) {
	return renderScript(input{d, rec, s, now, x}, func(w *script, _ renderer, in input) {
		w.writeLine("echo " + grubQuote(w.announcement(in)))
		switch in.Image.Kind {
		case api.LinuxImage:
			w.writeGRUBLinux(in, q.lease)
		case api.CloudImage:
			w.writeGRUBDisk(in.Variant.Disk.EFIVolume)
		default:
			// GRUB cannot boot this image. The machine got GRUB because it was admitted, or its image
			// changed, after its loader was chosen.
			w.writeLine("echo 'muster: this image needs iPXE, starting over'")
			w.writeLine("reboot")
		}
		// Pad with a comment line. Its "#" and newline count toward the size.
		padding := grubScriptUnit - 1 - (w.b.Len()+1)%grubScriptUnit
		w.writeLine("#" + strings.Repeat(" ", padding))
	})
}

// writeGRUBLinux writes GRUB commands that load and boot a Linux image. lease is used only if the
// site's DHCP server assigned the machine's address.
func (w *script) writeGRUBLinux(in input, lease siteLease) {
	if !in.Address.IsValid() && lease.address == "" {
		w.failf("GRUB did not report the address and netmask that the site's DHCP server assigned; boot by PXE")
	}
	file := func(role string) string {
		location := w.requireFile(in.Variant, role)
		_, path, _ := strings.Cut(strings.TrimPrefix(location, "http://"), "/")
		return grubQuote(grubDevice(in.site) + "/" + path)
	}
	args := linuxArgs(w, in, lease)
	for i, a := range args {
		args[i] = grubQuote(a)
	}
	// Without its initrd, the kernel would only panic.
	w.writeLine("if linux " + file("kernel") + " " + strings.Join(args, " ") + "; then")
	w.writeLine("if initrd " + file("initrd") + "; then")
	w.writeLine("boot")
	w.writeLine("fi")
	w.writeLine("fi")
	w.writeLine("echo 'muster: that did not boot, trying again'")
}

// grubQuote returns s as one word in which GRUB expands nothing.
func grubQuote(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" }
