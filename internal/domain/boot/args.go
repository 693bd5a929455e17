package boot

import (
	"bytes"
	"fmt"
	"strings"

	"muster.internal/api"
)

// An argRefusal is the reason why a kernel argument is not allowed.
type argRefusal string

// Reasons for rejecting a kernel argument.
const (
	reasonDestroysPools  argRefusal = "it destroys every pool at boot"
	reasonImportsPools   argRefusal = "it controls which pools are imported, which the boot mode determines"
	reasonReserved       argRefusal = "it sets the machine's identity or its servers, which the booter manages"
	reasonBlocksAnnounce argRefusal = "it prevents the machine from announcing itself"
	reasonOverridesImage argRefusal = "it overrides what the image boots; assign another image instead"
)

// forbiddenArgs maps each kernel argument that no boot record may have to the reason.
// Names are case-insensitive, and a hyphen matches an underscore. Arguments that
// destroy or import pools are also forbidden in images.
var forbiddenArgs = map[string]argRefusal{
	"destroy_zpools":             reasonDestroysPools,
	"factoryreset":               reasonDestroysPools,
	"smartdc:factoryreset":       reasonDestroysPools,
	"headnode":                   reasonDestroysPools,
	"noimport":                   reasonImportsPools,
	"zpools":                     reasonImportsPools,
	"zfs_force":                  reasonImportsPools,
	"zfsforce":                   reasonImportsPools,
	"zfs.zfs_force":              reasonImportsPools,
	"zfs_import_dir":             reasonImportsPools,
	"zfs_autoimport":             reasonImportsPools,
	"zfs_autoimport_disable":     reasonImportsPools,
	"zfs.zfs_autoimport_disable": reasonImportsPools,
	"smartos":                    reasonBlocksAnnounce,
	"standalone":                 reasonBlocksAnnounce,
	"rabbitmq":                   reasonReserved,
	"rabbitmq_dns":               reasonReserved,
	"root_shadow":                reasonReserved,
	"admin_nic":                  reasonReserved,
	"admin_ip":                   reasonReserved,
	"admin_netmask":              reasonReserved,
	"override_uuid":              reasonReserved,
	"initrd":                     reasonOverridesImage,
	"init":                       reasonOverridesImage,
	"rdinit":                     reasonOverridesImage,
}

// CheckArg returns an error if a boot record may not have the kernel argument.
func CheckArg(arg string) error {
	if reason := argFault(arg); reason != "" {
		return fmt.Errorf("kernel argument %.80q is not allowed: %s", arg, reason)
	}
	return nil
}

// argFault returns why arg is not allowed, or "". It checks each comma-separated
// property, and does not allocate for a valid argument.
func argFault(arg string) argRefusal {
	if !api.ValidKernelArg(arg) {
		return "it must be 1 to 256 printable ASCII characters without spaces, quotes, backslashes or ${, " +
			"and not begin with # ; & or |, because the boot loader would interpret them"
	}
	if hasDestructiveWord(arg) {
		return reasonDestroysPools
	}
	const ownPrefix = "muster."
	for rest, more := arg, true; more; {
		var property string
		property, rest, more = strings.Cut(rest, ",")
		name, _, _ := strings.Cut(property, "=")
		name = strings.TrimLeft(name, "-")
		if len(name) >= len(ownPrefix) && sameName(name[:len(ownPrefix)], ownPrefix) {
			return reasonReserved
		}
		for forbidden, reason := range forbiddenArgs {
			if sameName(name, forbidden) {
				return reason
			}
		}
	}
	return ""
}

// hasDestructiveWord reports whether s contains a keyword that makes a platform destroy
// its pools. It ignores case and punctuation, and undoes any number of layers of
// percent-encoding. s must be at most 256 bytes. It does not allocate.
func hasDestructiveWord(s string) bool {
	var buf [256]byte
	text := buf[:copy(buf[:], s)]
	// Decode until the text stops shrinking, which means that no escapes are left.
	for {
		decoded := percentDecode(text)
		if len(decoded) == len(text) {
			break
		}
		text = decoded
	}
	// Keep only letters, in lower case, and digits. This overwrites text as it reads it.
	plain := text[:0]
	for _, c := range text {
		if isUpper(c) {
			c += 'a' - 'A'
		}
		if isLower(c) || isDigit(c) {
			plain = append(plain, c)
		}
	}
	return bytes.Contains(plain, destroyWord) || bytes.Contains(plain, resetWord)
}

// percentDecode undoes one layer of percent-encoding in place, and returns the result. It keeps a
// percent sign that is not followed by two hex digits.
func percentDecode(b []byte) []byte {
	n := 0
	for i := 0; i < len(b); i++ {
		c := b[i]
		if hi, lo := hexDigit(b, i+1), hexDigit(b, i+2); c == '%' && hi >= 0 && lo >= 0 {
			c = byte(hi<<4 | lo)
			i += 2
		}
		b[n] = c
		n++
	}
	return b[:n]
}

func isLower(c byte) bool { return c >= 'a' && c <= 'z' }
func isUpper(c byte) bool { return c >= 'A' && c <= 'Z' }
func isDigit(c byte) bool { return c >= '0' && c <= '9' }

var destroyWord, resetWord = []byte("destroyzpool"), []byte("factoryreset")

// hexDigit returns the value of the hex digit b[i], or -1.
func hexDigit(b []byte, i int) int {
	switch {
	case i >= len(b):
	case isDigit(b[i]):
		return int(b[i] - '0')
	case b[i] >= 'a' && b[i] <= 'f':
		return int(b[i]-'a') + 10
	case b[i] >= 'A' && b[i] <= 'F':
		return int(b[i]-'A') + 10
	}
	return -1
}

// HarmsPools reports whether a kernel argument of an image would destroy or import storage pools.
func HarmsPools(arg string) bool {
	reason := argFault(arg)
	return reason == reasonDestroysPools || reason == reasonImportsPools
}

// sameName compares names, ignoring case and treating hyphens as underscores. lower
// must be lower case with no hyphens.
func sameName(a, lower string) bool {
	if len(a) != len(lower) {
		return false
	}
	for i := range len(a) {
		c := a[i]
		switch {
		case isUpper(c):
			c += 'a' - 'A'
		case c == '-':
			c = '_'
		}
		if c != lower[i] {
			return false
		}
	}
	return true
}
