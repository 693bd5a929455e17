package api

import "time"

// A Load summarizes how busy a node is. The agent sends one with every poll, about once
// a minute.
type Load struct {
	// ObservedAt is when the control plane received the summary.
	ObservedAt    time.Time `json:"observed_at,omitzero"`
	UptimeSeconds int64     `json:"uptime_seconds"`
	// Load1, Load5 and Load15 are the load averages over 1, 5 and 15 minutes.
	Load1  float64 `json:"load1"`
	Load5  float64 `json:"load5"`
	Load15 float64 `json:"load15"`
	CPUs   int     `json:"cpus"`
	// CPUPercent is the use of all CPUs since the previous summary, from 0 to 100.
	CPUPercent int `json:"cpu_percent"`
	// Memory.UsedBytes is all memory that is not available to new programs.
	Memory      Usage             `json:"memory"`
	Filesystems []FilesystemUsage `json:"filesystems,omitempty"` // local file systems, fullest first
}

// MaxLoadFilesystems is the maximum number of file systems in a Load.
const MaxLoadFilesystems = 8

// A Usage is the used part of a capacity.
type Usage struct {
	UsedBytes  int64 `json:"used_bytes"`
	TotalBytes int64 `json:"total_bytes"`
}

// Percent returns the used share, from 0 to 100.
func (u Usage) Percent() int {
	if u.TotalBytes <= 0 {
		return 0
	}
	used := min(max(u.UsedBytes, 0), u.TotalBytes)
	return int(100*float64(used)/float64(u.TotalBytes) + 0.5)
}

// A FilesystemUsage is the use of one mounted file system.
type FilesystemUsage struct {
	Mount string `json:"mount"`
	Usage
}

// Sanitized returns l with printable text and values in range. A bad load summary is repaired rather
// than rejected, because it is part of the agent's poll, and rejecting polls would disconnect the node.
func (l Load) Sanitized() Load {
	const maxUptime = 100 * 365 * 24 * 3600 // a century, in seconds
	l.UptimeSeconds = min(max(l.UptimeSeconds, 0), maxUptime)
	l.CPUs = max(l.CPUs, 0)
	l.CPUPercent = min(max(l.CPUPercent, 0), 100)
	for _, average := range []*float64{&l.Load1, &l.Load5, &l.Load15} {
		*average = min(max(*average, 0), 1e6)
	}
	all := l.Filesystems
	l.Filesystems = nil
	for _, f := range all[:min(len(all), MaxLoadFilesystems)] {
		f.Mount, _ = truncateText(OneLine(f.Mount), 128)
		l.Filesystems = append(l.Filesystems, f)
	}
	return l
}
