// Checks Kubernetes objects against their schemas. Reads a JSON array from standard input and
// prints one line for each error. manifests.py installs the packages and runs it.

import {json} from "node:stream/consumers";

async function modelOf({apiVersion, kind}) {
    const packageName = apiVersion.startsWith("monitoring.coreos.com/")
        ? "@kubernetes-models/prometheus-operator" : "kubernetes-models";
    return (await import(`${packageName}/${apiVersion}/${kind}`))[kind];
}

function validationError(Model, object) {
    try {
        Model.prototype.validate.call(object);
        return null;
    } catch (error) {
        return error.message;
    }
}

// The validators ignore unknown fields, such as a misspelled one. A known field has a type, so it
// rejects a symbol as its value.
function* unknownFields(Model, object, part, path) {
    for (const [name, value] of Object.entries(part)) {
        part[name] = Symbol();
        const known = validationError(Model, object) !== null;
        part[name] = value;
        if (!known) {
            yield `${path}/${name} is unknown`;
        } else if (value !== null && typeof value === "object") {
            yield* unknownFields(Model, object, value, `${path}/${name}`);
        }
    }
}

for (const object of await json(process.stdin)) {
    const Model = await modelOf(object);
    const error = validationError(Model, object);
    for (const line of error ? [error] : unknownFields(Model, object, object, "data")) {
        console.log(`${object.kind} ${object.metadata.name}: ${line}`);
    }
}
