package netboot

import "testing"

// The test vectors come from the SHA-crypt specification.
func TestSHA512Crypt(t *testing.T) {
	for _, c := range []struct {
		password, salt string
		want           string
	}{
		{"Hello world!", "saltstring", "$6$saltstring$svn8UoSVapNtMuq1ukKS4tPQd8iKwSMHWjl/O817G3uBnIFNjnQJuesI68u4OTLiBFdcbYEdFCoEOfaS35inz1"},
		{"a very much longer text to encrypt.  This one even stretches over morethan one line.", "anotherlongsalts", "$6$anotherlongsalts$zCB2J77iwc/56nB80mcnR6gCDELuiqcwDzPCm3OZnzRQyxT9pVMJ2vfOf0YI0AvrvfVu.AqASga4nxwhEPO7Z0"},
	} {
		got := sha512Crypt(c.password, c.salt)
		if got != c.want || !cryptHashPattern.MatchString(got) {
			t.Errorf("%s\n%s, want\n%s", c.salt, got, c.want)
		}
	}
}
