package inventory

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// MaxSettings is the most BIOS settings that are kept of one machine. Servers have 200 to 900.
const MaxSettings = 2048

// maxSettingText limits names and values, in bytes. Some firmware puts a whole menu in one value.
const maxSettingText = 160

// secretSettings are parts of the names of settings that may hold a password or its hash.
var secretSettings = []string{"passw", "passphrase", "secret", "salt", "token", "privatekey", "psk"}

var macInSetting = regexp.MustCompile(`(?i)\b[0-9a-f]{2}([:-][0-9a-f]{2}){5}\b|\bMAC:?[0-9a-f]{12}\b`)

// CleanSettings returns a copy of BIOS settings that is safe to store. It drops the settings that may be
// secret, applies cleanSetting to names and values, and keeps the first MaxSettings in order of name.
// The result is nil only if raw is nil.
func CleanSettings(raw map[string]string) map[string]string {
	if raw == nil {
		return nil
	}
	clean := make(map[string]string, min(len(raw), MaxSettings))
	for _, name := range slices.Sorted(maps.Keys(raw)) {
		lower := strings.ToLower(name)
		isSecret := slices.ContainsFunc(secretSettings, func(s string) bool { return strings.Contains(lower, s) })
		if short := cleanSetting(name); short != "" && !isSecret && len(clean) < MaxSettings {
			clean[short] = cleanSetting(raw[name])
		}
	}
	return clean
}

// cleanSetting returns s as short printable text. It replaces MAC addresses with "MAC", so that the same
// setting compares equal on different machines.
func cleanSetting(s string) string {
	s = strings.TrimSpace(printable(s))
	if len(s) >= len("MAC001122334455") { // skip the regexp if the text is too short to match
		s = macInSetting.ReplaceAllString(s, "MAC")
	}
	return Shorten(s, maxSettingText)
}

// Shorten limits s to limit bytes. A text that was cut ends in a digest of the original, so that
// different texts stay different.
func Shorten(s string, limit int) string {
	if len(s) <= limit {
		return s
	}
	sum := sha256.Sum256([]byte(s))
	suffix := fmt.Sprintf("...%x", sum[:4])
	return strings.ToValidUTF8(s[:limit-len(suffix)], "") + suffix
}

// A Firmware is the running firmware of one component, as a BMC lists it.
type Firmware struct{ Name, Version string }

// FirmwareVersions returns the versions by component, cleaned like settings. Components of one name, such
// as the drives of a model, get a list of their distinct versions. The result is nil only if all is nil.
func FirmwareVersions(all []Firmware) map[string]string {
	if all == nil {
		return nil
	}
	lists := map[string][]string{}
	for _, f := range all {
		if name, version := cleanSetting(f.Name), cleanSetting(f.Version); version != "" {
			lists[name] = append(lists[name], version)
		}
	}
	versions := map[string]string{}
	for name, list := range lists {
		slices.Sort(list)
		versions[name] = strings.Join(slices.Compact(list), ", ")
	}
	return CleanSettings(versions)
}
