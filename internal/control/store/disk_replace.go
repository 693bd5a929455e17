package store

import "muster.internal/api"

// IsWithdrawnReplacement reports whether d was to replace another disk but the replacement was
// canceled.
func IsWithdrawnReplacement(d api.NodeDisk) bool {
	return d.Replaces != "" && d.Policy == api.DiskPolicyGracefulRemove
}
