package boot

import (
	"path"
	"strings"

	"muster.internal/internal/proto/dhcp"
)

// SplitTFTPName splits a requested name of the form MAC/FILE. ok is false for any other name.
// It accepts the backslashes and redundant slashes that some firmware sends.
func SplitTFTPName(name string) (m dhcp.MAC, file string, ok bool) {
	return splitMachinePath(cleanName(name), "/")
}

// cleanName returns a requested name as a clean absolute path with forward slashes.
func cleanName(name string) string { return path.Clean("/" + strings.ReplaceAll(name, `\`, "/")) }

// SplitHTTPPath splits a URL path of the form /boot/MAC/FILE. ok is false for any other path. It
// resolves redundant slashes and dots itself, because firmware may not follow redirects.
func SplitHTTPPath(urlPath string) (m dhcp.MAC, file string, ok bool) {
	return splitMachinePath(path.Clean(urlPath), "/boot/")
}

// splitMachinePath splits a clean path that consists of root, a MAC address, a slash and a file.
func splitMachinePath(clean, root string) (m dhcp.MAC, file string, ok bool) {
	rest, inRoot := strings.CutPrefix(clean, root)
	dir, file, hasFile := strings.Cut(rest, "/")
	if !inRoot || !hasFile {
		return m, "", false
	}
	m, err := dhcp.ParseMAC(dir)
	return m, file, err == nil
}
