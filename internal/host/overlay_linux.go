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

// overlayKeyFile is in the format of wg(8), so that the wireguard module can load it as it is.
const (
	overlayKeyFile   = "wireguard.conf"
	overlayKeyHeader = "# credential %x\n# seed %x\n"
)

// loadOverlayKey returns the node's WireGuard key. It generates one for each new credential,
// because whoever stole the previous credential has the previous key too.
func loadOverlayKey(dir, nodeID, apiKey string) (overlaykey.Key, error) {
	file := filepath.Join(dir, overlayKeyFile)
	saved, err := os.ReadFile(file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return overlaykey.Key{}, err
	}
	credential := sha256.Sum256([]byte(overlayKeyFile + apiKey))
	var seed overlaykey.Seed
	var savedCredential, savedSeed []byte
	fmt.Sscanf(string(saved), overlayKeyHeader, &savedCredential, &savedSeed) // a damaged file is replaced
	if string(savedCredential) != string(credential[:]) || copy(seed[:], savedSeed) != len(seed) {
		rand.Read(seed[:])
	}
	key := overlaykey.Derive(seed, nodeID)
	text := fmt.Sprintf(overlayKeyHeader+"[Interface]\nPrivateKey = %s\n", credential, seed, key.Private)
	if text != string(saved) {
		if err := atomicfile.Replace(file, []byte(text), 0o600); err != nil {
			return overlaykey.Key{}, err
		}
	}
	return key, nil
}
