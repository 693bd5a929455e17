package api

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"strings"
)

// MaxSSHKeys is the maximum number of SSH keys in the boot policy.
const MaxSSHKeys = 100

// DescribeSSHKey returns the SHA-256 fingerprint of an OpenSSH public key, as ssh-keygen -l
// prints it, and the key's comment. Both are empty if key is not of the form
// "TYPE BASE64 [COMMENT]".
func DescribeSSHKey(key string) (fingerprint, comment string) {
	fields := strings.Fields(key)
	if len(fields) < 2 {
		return "", ""
	}
	blob, err := base64.StdEncoding.DecodeString(fields[1])
	if err != nil {
		return "", ""
	}
	sum := sha256.Sum256(blob)
	return "SHA256:" + base64.RawStdEncoding.EncodeToString(sum[:]), strings.Join(fields[2:], " ")
}

// AuthorizedKeys returns keys as an authorized_keys file.
func AuthorizedKeys(keys []string) []byte {
	var file []byte
	for _, k := range keys {
		file = append(append(file, k...), '\n')
	}
	return file
}

// ParseAuthorizedKeys returns the lines of an authorized_keys file that are neither empty
// nor comments. It does not validate them.
func ParseAuthorizedKeys(file string) (keys []string) {
	for line := range strings.Lines(file) {
		line = strings.Join(strings.Fields(line), " ")
		if line != "" && line[0] != '#' {
			keys = append(keys, line)
		}
	}
	return keys
}

// SSHKeysDigest returns the SHA-256 hash of an authorized_keys file in hex, which is what an agent
// reports in LinkPoll.SSHKeysDigest.
func SSHKeysDigest(file []byte) string {
	sum := sha256.Sum256(file)
	return hex.EncodeToString(sum[:])
}
