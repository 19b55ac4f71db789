#!/usr/bin/env bash
# An API server of Kubernetes, without machines, takes packaging/kubernetes/jabiru.yaml and its variant
# without volumes, and its controllers make all pods, although none is ready.
# The programs come from conda-forge by micromamba.
set -euo pipefail
cd "$(dirname "$0")/../.."

tools=$PWD/target/tools/kubernetes
[ -x "$tools/bin/kube-apiserver" ] \
    || micromamba create -y --quiet --prefix "$tools" --channel conda-forge \
        kubernetes-server=1.34 kubernetes-client=1.34 etcd
PATH=$tools/bin:$PATH
# a network of its own, in which all ports are free
[ -n "${IS_ALONE:-}" ] || IS_ALONE=1 exec unshare --net "$0"
ip link set lo up

folder=$(mktemp -d)
processes=()
clean_up() {
    kill "${processes[@]}" 2> /dev/null || true
    wait
    rm -r "$folder"
}
trap clean_up EXIT
manifest=$PWD/packaging/kubernetes/jabiru.yaml
stateless=$PWD/packaging/kubernetes-stateless
cd "$folder"

# run COMMAND...: in the background, with a log
run() {
    "$@" > "${1##*/}.log" 2>&1 &
    processes+=($!)
}
# until_done COMMAND...: again and again, for a minute
until_done() {
    local end=$((SECONDS + 60))
    until "$@" > /dev/null 2>&1; do
        [ "$SECONDS" -lt "$end" ] || { tail -n 5 ./*.log >&2; echo "in vain: $*" >&2; exit 1; }
        sleep 0.2
    done
}

openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=example.org 2> /dev/null
openssl rsa -in key.pem -pubout -out public.pem 2> /dev/null
echo 'token,admin,1,"system:masters"' > tokens
cat > config <<'EOF'
apiVersion: v1
kind: Config
current-context: here
clusters: [{name: here, cluster: {server: "https://127.0.0.1:6443", insecure-skip-tls-verify: true}}]
users: [{name: admin, user: {token: token}}]
contexts: [{name: here, context: {cluster: here, user: admin}}]
EOF
export KUBECONFIG=$folder/config
run etcd --data-dir etcd
run kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address 127.0.0.1 \
    --advertise-address 127.0.0.1 --cert-dir certs --token-auth-file tokens \
    --service-cluster-ip-range 10.0.0.0/24 --disable-admission-plugins ServiceAccount \
    --service-account-issuer https://localhost --service-account-key-file public.pem \
    --service-account-signing-key-file key.pem
until_done kubectl get --raw /readyz
run kube-controller-manager --kubeconfig config --leader-elect=false \
    --controllers statefulset-controller,disruption-controller

kubectl create secret tls jabiru-tls --cert cert.pem --key key.pem
kubectl create secret generic jabiru-cookie --from-literal cookie=0123456789abcdef
kubectl apply --validate=strict --filename "$manifest"
until_done kubectl get pod jabiru-0 jabiru-1 jabiru-2
kubectl get services,poddisruptionbudgets,pods

kubectl create namespace stateless
kubectl apply --namespace stateless --validate=strict --kustomize "$stateless"
until_done kubectl get --namespace stateless pod jabiru-0 jabiru-1 jabiru-2
claims=$(kubectl get --namespace stateless persistentvolumeclaims --output name)
[ -z "$claims" ] || { echo "the variant without volumes has $claims" >&2; exit 1; }
kubectl get --namespace stateless pods
