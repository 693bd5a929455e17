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

// CleanSettings returns BIOS settings without those that may be secret, as short printable texts in
// which MAC addresses are replaced. It keeps the first MaxSettings by name. It returns nil only for nil.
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

func cleanSetting(s string) string {
	if s = strings.TrimSpace(printable(s)); len(s) >= len("MAC001122334455") {
		s = macInSetting.ReplaceAllString(s, "MAC")
	}
	return Shorten(s, maxSettingText)
}

// Shorten limits s to a number of bytes. A text that was cut ends in a digest, so that different ones stay different.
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
// as the drives of a model, get a list of their distinct versions. It returns nil only for nil.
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
