package boot

import (
	"strings"
	"time"

	"muster.internal/api"
)

const (
	// GRUBConfigPath is where Debian's signed GRUB looks for its configuration. The path is
	// part of the signed file, so it cannot name the machine.
	GRUBConfigPath = "/grub/" + GRUBConfigName
	// GRUBConfigName is that file's name in boot traces.
	GRUBConfigName = "grub.cfg"
	// GRUBScriptPath is the path of GRUB's boot script, relative to a machine's URL.
	GRUBScriptPath = "script.grub"
)

// GRUBConfig returns GRUB's counterpart of StartScript, which is the same for every
// machine. It never ends, because GRUB would then wait at its prompt forever.
//
// GRUB cannot escape a URL. The serial number is therefore the last parameter, ends before
// its first unprintable character, and has only its spaces replaced.
func GRUBConfig(s Site) []byte {
	return []byte(`echo "muster: $net_default_mac asks what to boot"
smbios --type 1 --get-uuid 8 --set uuid
smbios --type 1 --get-string 7 --set serial
regexp --set 1:query '^([ -~]*)' "uuid=$uuid&cpu=$grub_cpu&serial=$serial"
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
type GRUBQuery struct{ UUID, CPU, Serial string }

// ParseGRUBQuery parses the query string of a request for GRUBScriptPath.
func ParseGRUBQuery(query string) (q GRUBQuery) {
	query, serial, _ := strings.Cut(query, "&serial=")
	q.Serial = strings.ReplaceAll(serial, "%20", " ")
	for pair := range strings.SplitSeq(query, "&") {
		switch name, value, _ := strings.Cut(pair, "="); name {
		case "uuid":
			q.UUID = value
		case "cpu":
			q.CPU = value
		}
	}
	return q
}

// grubScriptUnit is what a script's size is rounded up to. After HTTP boot, GRUB asks for
// the size first and then reads no more than that, but only its second request gets a nonce.
const grubScriptUnit = 4096

// RenderGRUB is Render for GRUB. If the script fails to boot, GRUBConfig asks again.
func RenderGRUB(d Decision, rec *api.BootRecord, s Site, now time.Time, x Extra) ([]byte, error) {
	return renderScript(input{d, rec, s, now, x}, func(w *script, _ renderer, in input) {
		w.writeLine("echo " + grubQuote(w.announcement(in)))
		if in.Image.Kind == api.LinuxImage {
			w.writeGRUBLinux(in)
		} else { // the machine was admitted, or its image changed, after it got its loader
			w.writeLine("echo 'muster: this image needs iPXE, starting over'")
			w.writeLine("reboot")
		}
		w.writeLine("#" + strings.Repeat(" ", grubScriptUnit-1-(w.b.Len()+1)%grubScriptUnit))
	})
}

func (w *script) writeGRUBLinux(in input) {
	file := func(role string) string {
		url := w.requireFile(w.fileURL(in.Variant, role), role)
		_, path, _ := strings.Cut(strings.TrimPrefix(url, "http://"), "/")
		return grubQuote(grubDevice(in.site) + "/" + path)
	}
	args := linuxArgs(w, in, siteLease{})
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
