// Checks Kubernetes objects against their schemas.  Reads a JSON array from standard input and
// prints one line for each mistake.  manifests.py installs the packages and runs it.

function modelOf({apiVersion, kind}) {
    const home = apiVersion.startsWith("monitoring.coreos.com/")
        ? "@kubernetes-models/prometheus-operator" : "kubernetes-models";
    return require(`${home}/${apiVersion}/${kind}`)[kind];
}

function mistakeIn(Model, object) {
    try {
        Model.prototype.validate.call(object);
        return null;
    } catch (error) {
        return error.message;
    }
}

// The validators ignore unknown fields, such as a misspelled one.  A known field has a type, so it
// refuses a symbol as its value.
function* unknownFields(Model, object, part, path) {
    for (const [name, value] of Object.entries(part)) {
        part[name] = Symbol();
        const known = mistakeIn(Model, object) !== null;
        part[name] = value;
        if (!known) {
            yield `${path}/${name} is unknown`;
        } else if (value !== null && typeof value === "object") {
            yield* unknownFields(Model, object, value, `${path}/${name}`);
        }
    }
}

for (const object of JSON.parse(require("fs").readFileSync(0, "utf-8"))) {
    const Model = modelOf(object);
    const mistake = mistakeIn(Model, object);
    for (const line of mistake ? [mistake] : unknownFields(Model, object, object, "data")) {
        console.log(`${object.kind} ${object.metadata.name}: ${line}`);
    }
}
