package provider

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/xml"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"strings"

	"github.com/minio/minio-go/v7/pkg/s3utils"
	"github.com/minio/minio-go/v7/pkg/signer"

	"muster.internal/api"
	"muster.internal/internal/control/egress"
)

// s3 creates users and access keys through the IAM API. A role is an existing group.
type s3 struct {
	httpURL
	region string
	iam    *url.URL
	sender *egress.Sender
}

const defaultRegion = "us-east-1"

var (
	regionName = regexp.MustCompile(`^[\w-]{1,63}$`)
	// keyText keeps a store from writing arbitrary lines into the files of nodes.
	keyText = regexp.MustCompile(`^[\w+/=.-]{1,256}$`)
)

func parseS3(text string) (Location, error) {
	u, err := parseHTTPURL(api.ProviderS3, text, "region", "iam")
	if err != nil {
		return nil, err
	}
	s := s3{httpURL: u, region: cmp.Or(u.query.Get("region"), defaultRegion)}
	if s3utils.CheckValidBucketName(u.path) != nil || !regionName.MatchString(s.region) {
		return nil, errors.New("has an invalid name of a bucket or region")
	}
	if s.iam, err = egress.ParseURL(cmp.Or(u.query.Get("iam"), u.origin())); err != nil || s.iam.User != nil || strings.Trim(s.iam.Path, "/") != "" {
		return nil, errors.New("must have the parameter iam in the form http[s]://HOST[:PORT]")
	}
	return s, nil
}

func (s s3) open(sender *egress.Sender) Provider { s.sender = sender; return s }

// Address implements Location.
func (s s3) Address() string { return s.host + "/" + s.path }

// Values implements Location.
func (s s3) Values(r Role) map[string]string {
	id, secret, _ := strings.Cut(r.Secret, ":")
	return map[string]string{"access_key": id, "secret_key": secret, "endpoint": s.origin(), "region": s.region, "bucket": s.path}
}

// send signs and sends a request with Signature Version 4.
func (s s3) send(ctx context.Context, method, target, body, service, region, id, secret string) (int, []byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, target, strings.NewReader(body))
	if err != nil {
		return 0, nil, errURLForm(api.ProviderS3)
	}
	sum := sha256.Sum256([]byte(body))
	req.Header.Set("X-Amz-Content-Sha256", hex.EncodeToString(sum[:]))
	if body != "" {
		req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	}
	return s.sender.Do(signer.SignV4WithServiceType(*req, id, secret, "", region, service))
}

// An iamResponse has the fields of all responses that are used.
type iamResponse struct {
	XMLName   xml.Name
	Code      string   `xml:"Error>Code"`
	S3Code    string   `xml:"Code"` // SeaweedFS uses S3's format for failed authentication at the IAM API too
	KeyID     string   `xml:"CreateAccessKeyResult>AccessKey>AccessKeyId"`
	SecretKey string   `xml:"CreateAccessKeyResult>AccessKey>SecretAccessKey"`
	Keys      []string `xml:"ListAccessKeysResult>AccessKeyMetadata>member>AccessKeyId"`
	Groups    []string `xml:"ListGroupsForUserResult>Groups>member>GroupName"`
}

var (
	errNoEntity       = errors.New("the user, group or key does not exist")
	errEntityExists   = errors.New("the user already exists")
	errDeleteConflict = errors.New("the user has policies or other credentials that muster did not give it; remove them")
	errUnknownKey     = errors.New("the store does not know the provider's access key")

	// iamErrors describes the error codes. No text from a response is shown, because it
	// could echo the credential.
	iamErrors = map[string]error{
		"NoSuchEntity":          errNoEntity,
		"EntityAlreadyExists":   errEntityExists,
		"DeleteConflict":        errDeleteConflict,
		"InvalidAccessKeyId":    errUnknownKey,
		"InvalidClientTokenId":  errUnknownKey,
		"SignatureDoesNotMatch": errors.New("the provider's secret key or region is wrong"),
		"RequestTimeTooSkewed":  errors.New("the clocks of musterd and the store differ"),
		"LimitExceeded":         errors.New("a quota of the store is exhausted"),
		"AccessDenied":          errors.New("the provider's credential lacks this permission, or the store's IAM API is read-only (SeaweedFS needs -s3.iam.readOnly=false)"),
	}
)

// call performs an IAM action for a user. parameters are pairs of names and values.
func (s s3) call(ctx context.Context, action, user string, parameters ...string) (r iamResponse, err error) {
	form := url.Values{"Action": {action}, "Version": {"2010-05-08"}}
	if user != "" {
		form.Set("UserName", user)
	}
	for i := 0; i < len(parameters); i += 2 {
		form.Set(parameters[i], parameters[i+1])
	}
	region := s.region
	if s.iam.Host == "iam.amazonaws.com" { // one endpoint serves all regions
		region = defaultRegion
	}
	status, text, err := s.send(ctx, http.MethodPost, s.iam.Scheme+"://"+s.iam.Host+"/", form.Encode(), "iam", region, s.user, s.password)
	if err != nil {
		return r, err
	}
	parsed := xml.Unmarshal(text, &r) == nil
	switch known := iamErrors[cmp.Or(r.Code, r.S3Code)]; {
	case status == http.StatusOK && parsed && r.XMLName.Local == action+"Response":
		return r, nil
	case status/100 == 4 && known != nil:
		err = known
	case status/100 == 3, status/100 == 5 && status != http.StatusNotImplemented:
		err = unexpectedStatus(s.iam.Host, status)
	default:
		err = fmt.Errorf("%w; it does not seem to implement the IAM API", unexpectedStatus(s.iam.Host, status))
	}
	return iamResponse{}, fmt.Errorf("iam:%s: %w", action, err)
}

// ignore returns err unless it is harmless.
func ignore(harmless, err error) error {
	if errors.Is(err, harmless) {
		return nil
	}
	return err
}

// Check implements Provider. It tries each action on a user that does not exist, and creates
// that user only when it knows that it may delete it again.
func (s s3) Check(ctx context.Context, roles []string) error {
	probe := probeName()
	if refused, err := s.refuses(ctx, probe+":"+probe); err != nil {
		return err
	} else if !refused {
		return fmt.Errorf("%s does not answer an unknown access key with InvalidAccessKeyId, so no revocation could be confirmed; check the port, and enable authentication", s.host)
	}
	calls := [][]string{{"GetUser"}, {"ListAccessKeys"}, {"ListGroupsForUser"}, {"CreateAccessKey"}, {"DeleteAccessKey", "AccessKeyId", "AKIA0000000000000000"}, {"DeleteUser"}}
	for _, role := range roles {
		calls = append(calls, []string{"AddUserToGroup", "GroupName", role}, []string{"RemoveUserFromGroup", "GroupName", role})
	}
	for _, c := range calls {
		if _, err := s.call(ctx, c[0], probe, c[1:]...); ignore(errNoEntity, err) != nil {
			return err
		}
	}
	for _, role := range roles {
		if _, err := s.call(ctx, "GetGroup", "", "GroupName", role, "MaxItems", "1"); errors.Is(err, errNoEntity) {
			return fmt.Errorf("role %q is not a group at the store; create the group and attach a policy to it", role)
		} else if err != nil {
			return err
		}
	}
	if _, err := s.call(ctx, "CreateUser", probe); err != nil {
		return err
	}
	_, err := s.call(ctx, "DeleteUser", probe)
	return err
}

// Exists implements Provider.
func (s s3) Exists(ctx context.Context, name string) (bool, error) {
	_, err := s.call(ctx, "GetUser", name)
	return err == nil, ignore(errNoEntity, err)
}

// Create implements Provider. The store chooses the key and shows it only once, so Create
// deletes the keys of earlier attempts.
func (s s3) Create(ctx context.Context, r Role, stillWanted func(context.Context) error) (string, error) {
	if _, err := s.call(ctx, "CreateUser", r.Name); ignore(errEntityExists, err) != nil {
		return "", err
	}
	earlier, err := s.call(ctx, "ListAccessKeys", r.Name)
	if err != nil {
		return "", err
	}
	// This also shows that no later attempt had begun, so no node has one of the listed keys.
	if err := stillWanted(ctx); err != nil {
		return "", err
	}
	if err := s.deleteKeys(ctx, r.Name, earlier.Keys); err != nil {
		return "", err
	}
	if _, err := s.call(ctx, "AddUserToGroup", r.Name, "GroupName", r.MemberOf); err != nil {
		return "", err
	}
	key, err := s.call(ctx, "CreateAccessKey", r.Name)
	if err == nil && (!keyText.MatchString(key.KeyID) || !keyText.MatchString(key.SecretKey)) {
		err = fmt.Errorf("iam:CreateAccessKey: %s returned no usable key", s.iam.Host)
	}
	return key.KeyID + ":" + key.SecretKey, err
}

func (s s3) deleteKeys(ctx context.Context, user string, ids []string) error {
	for _, id := range ids {
		if _, err := s.call(ctx, "DeleteAccessKey", user, "AccessKeyId", id); ignore(errNoEntity, err) != nil {
			return err
		}
	}
	return nil
}

// Revoke implements Provider. It deletes the user with all its keys, also those that the node
// made for itself. Every request is authenticated, so that ends the use of open connections
// and presigned URLs. A request that the store has already accepted runs to its end.
func (s s3) Revoke(ctx context.Context, r Role) error {
	// Some stores delete a user's keys with it. They let a node create more than can be listed.
	_, err := s.call(ctx, "DeleteUser", r.Name)
	if ignore(errNoEntity, err) != nil {
		if err = s.removeAccess(ctx, r.Name); err == nil {
			_, err = s.call(ctx, "DeleteUser", r.Name)
		}
	}
	if ignore(errNoEntity, err) != nil {
		return err
	}
	return poll(ctx, fmt.Errorf("user %s is deleted, but %s still has the user or accepts its key", r.Name, s.host), func() (bool, error) {
		if exists, err := s.Exists(ctx, r.Name); err != nil || exists || !strings.Contains(r.Secret, ":") {
			return !exists, err
		}
		return s.refuses(ctx, r.Secret)
	})
}

// removeAccess deletes a user's keys and removes it from its groups.
func (s s3) removeAccess(ctx context.Context, user string) error {
	list, err := s.call(ctx, "ListAccessKeys", user)
	if err == nil {
		err = s.deleteKeys(ctx, user, list.Keys)
	}
	if err == nil {
		list, err = s.call(ctx, "ListGroupsForUser", user)
	}
	for _, group := range list.Groups {
		if _, err := s.call(ctx, "RemoveUserFromGroup", user, "GroupName", group); ignore(errNoEntity, err) != nil {
			return err
		}
	}
	return err
}

// refuses reports whether the endpoint that nodes use refuses ACCESS_KEY:SECRET_KEY as unknown.
// It may learn of a deletion later than the IAM API. AccessDenied is no proof: a valid key gets
// that too, if its policy does not allow listing.
func (s s3) refuses(ctx context.Context, key string) (bool, error) {
	id, secret, _ := strings.Cut(key, ":")
	status, text, err := s.send(ctx, http.MethodGet, s.origin()+"/"+s.path+"?max-keys=1", "", "s3", s.region, id, secret)
	if err == nil && status != http.StatusOK && status/100 != 4 {
		err = unexpectedStatus(s.host, status)
	}
	var r iamResponse
	return status == http.StatusForbidden && xml.Unmarshal(text, &r) == nil && iamErrors[r.S3Code] == errUnknownKey, err
}
