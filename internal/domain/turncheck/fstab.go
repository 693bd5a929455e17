package turncheck

import (
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
)

// unreachableSource matches the findings of "findmnt --verify" (util-linux 2.38) about a source that does not
// exist. It calls a missing tag, such as a UUID, an error, and a missing path only a warning.
var unreachableSource = regexp.MustCompile(`(?m)^\s+\[[EW]\] unreachable (?:on boot required )?source: (.+?)(?:: No such file or directory)?$`)

// blockDevice matches the sources in fstab(5) for which systemd waits at boot.
var blockDevice = regexp.MustCompile(`^(/dev/|(PART)?(UUID|LABEL)=)`)

// FileSystems judges whether every required line of /etc/fstab resolves. fstab is the text of that file, and
// findings the output of "findmnt --verify". A missing mount point is no fault, because systemd creates it.
func (c *Check) FileSystems(fstab, findings string, inContainer bool) {
	const name = api.RequireFileSystems
	c.requirement(name)
	unreachable := map[string]bool{}
	for _, match := range unreachableSource.FindAllStringSubmatch(findings, -1) {
		unreachable[match[1]] = true
	}
	for line := range strings.Lines(fstab) {
		fields := strings.Fields(line)
		if len(fields) == 0 || strings.HasPrefix(fields[0], "#") {
			continue
		}
		if len(fields) < 3 {
			c.Unchecked(name, "/etc/fstab has an incomplete line")
			continue
		}
		unescape := strings.NewReplacer(`\040`, " ").Replace
		source, target, kind := unescape(fields[0]), unescape(fields[1]), fields[2]
		if tag, value, isTag := strings.Cut(source, "="); isTag {
			source = tag + "=" + strings.Trim(value, `"'`) // blkid prints the quotes, and findmnt leaves them out
		}
		options := strings.Split(strings.Join(fields[3:], ","), ",")
		// A container's manager provides the root, whatever the line says. /dev/root stands for the kernel's own choice.
		isProvided := target == "/" && (inContainer || source == "/dev/root")
		switch {
		case slices.Contains(options, "_netdev") || isNetworkKind(kind):
			c.Unchecked(name, "%s is mounted over the network", target)
		case !unreachable[source]:
		case kind == "swap" || slices.ContainsFunc(options, makesOptional):
			c.Unchecked(name, "%s was not found, but the boot does not depend on it", source)
		case isProvided || !blockDevice.MatchString(source):
			c.Unchecked(name, "findmnt cannot resolve the source of %s", target)
		default:
			c.fault(name, "fstab:"+target, "/etc/fstab requires %s for %s, which does not exist; correct the line, or add nofail", source, target)
		}
	}
}

func isNetworkKind(kind string) bool {
	return slices.Contains([]string{"nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "fuse.sshfs"}, kind)
}

// makesOptional reports whether a mount option lets the boot go on without the device, or may make the device appear.
func makesOptional(option string) bool {
	key, _, _ := strings.Cut(option, "=")
	return slices.Contains([]string{"nofail", "noauto", "x-systemd.automount", "x-systemd.requires"}, key)
}
