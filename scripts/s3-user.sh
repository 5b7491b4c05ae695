#!/bin/bash
# Makes a restricted user of the MinIO or radosgw that s3-servers.sh or radosgw.sh runs.
#
#   s3-user.sh NAME POLICY.json     prints the user's keys, ID:SECRET
set -euo pipefail
[ $# -eq 2 ] || { sed -n '2,4p' "$0" >&2; exit 2; }
name=$1
policy=$2
secret=$(tr -d - </proc/sys/kernel/random/uuid)

case ${OGEE_TEST_S3_SERVER:-} in
    minio)
        "$OGEE_TEST_MC" admin user add test "$name" "$secret"
        "$OGEE_TEST_MC" admin policy create test "$name" "$policy"
        "$OGEE_TEST_MC" admin policy attach test "$name" --user "$name"
        ;;
    radosgw)
        radosgw-admin user create --uid="$name" --display-name="$name" \
            --access-key="$name" --secret-key="$secret"
        curl --silent --show-error --fail --aws-sigv4 aws:amz:us-east-1:iam \
            --user "$OGEE_TEST_S3_KEYS" --data "Action=PutUserPolicy&UserName=$name&PolicyName=ogee" \
            --data-urlencode "PolicyDocument@$policy" "http://$OGEE_TEST_S3/"
        ;;
    *) echo "s3-user.sh: only MinIO and radosgw are supported" >&2; exit 1 ;;
esac >/dev/null
echo "$name:$secret"
