package boot

import (
	"path"
	"strings"

	"muster.internal/internal/proto/dhcp"
)

// SplitTFTPName splits a requested name into the machine's directory and the file in it.
// It accepts the backslashes and redundant slashes that some firmware sends.
func SplitTFTPName(name string) (m dhcp.MAC, file string, ok bool) {
	return splitMachinePath(cleanName(name), "/")
}

func cleanName(name string) string { return path.Clean("/" + strings.ReplaceAll(name, `\`, "/")) }

// SplitHTTPPath splits a URL's path into the machine's directory and the file in it. It
// resolves redundant slashes and dots itself, because firmware may not follow redirects.
func SplitHTTPPath(urlPath string) (m dhcp.MAC, file string, ok bool) {
	return splitMachinePath(path.Clean(urlPath), "/boot/")
}

func splitMachinePath(clean, root string) (m dhcp.MAC, file string, ok bool) {
	rest, inRoot := strings.CutPrefix(clean, root)
	dir, file, hasFile := strings.Cut(rest, "/")
	if !inRoot || !hasFile {
		return m, "", false
	}
	m, err := dhcp.ParseMAC(dir)
	return m, file, err == nil
}
