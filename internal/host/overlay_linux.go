package host

import (
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"muster.internal/internal/proto/overlaykey"
	"muster.internal/internal/sys/atomicfile"
)

const (
	// overlayKeyFile is in the format of wg(8), so that the wireguard module can load it as it is.
	overlayKeyFile = "wireguard.conf"
	// overlayKeyHeader is the format of the comments that begin the file. They hold a hash of the agent key
	// for which the WireGuard key was generated, and the seed from which the WireGuard key is derived.
	overlayKeyHeader = "# credential %x\n# seed %x\n"
)

// loadOverlayKey returns the node's WireGuard key. It generates a new one whenever the agent's API key
// has changed, because whoever stole the previous API key has the previous WireGuard key too.
func loadOverlayKey(dir, nodeID, apiKey string) (overlaykey.Key, error) {
	file := filepath.Join(dir, overlayKeyFile)
	saved, err := os.ReadFile(file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return overlaykey.Key{}, err
	}
	credentialHash := sha256.Sum256([]byte(overlayKeyFile + apiKey))
	var seed overlaykey.Seed
	var savedHash, savedSeed []byte
	fmt.Sscanf(string(saved), overlayKeyHeader, &savedHash, &savedSeed) // a damaged file is replaced
	if string(savedHash) == string(credentialHash[:]) && len(savedSeed) >= len(seed) {
		copy(seed[:], savedSeed)
	} else {
		rand.Read(seed[:])
	}
	key := overlaykey.Derive(seed, nodeID)
	text := fmt.Sprintf(overlayKeyHeader+"[Interface]\nPrivateKey = %s\n", credentialHash, seed, key.Private)
	if text != string(saved) {
		if err := atomicfile.Replace(file, []byte(text), 0o600); err != nil {
			return overlaykey.Key{}, err
		}
	}
	return key, nil
}
